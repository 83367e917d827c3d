"""Classification: cross-entropy and accuracy."""

from typing import Annotated, Any, Literal

import torch
from torch import Tensor
from torch.nn import functional

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import Batch, get_targets
from gosgd.trainers.tasks.base import TASKS, Task, TaskConfig, extract_logits
from gosgd.utils.errors import UserError

_MIN_CLASSES_FOR_TOP_5 = 100


class ClassificationConfig(TaskConfig):
    """Options of `classification`.

    Attributes:
        label_smoothing: fraction of the target probability that is spread over all classes in training.
        class_weights: weight of each class in the training loss; null: 1.
        top_k: also report top-k accuracy, as `top5_accuracy` for 5; null: 5 for 100 classes or more.
    """

    name: Literal["classification"] = "classification"
    label_smoothing: float = Field(default=0.0, ge=0, lt=1)
    class_weights: list[Annotated[float, Field(ge=0)]] | None = None
    top_k: int | None = Field(default=None, ge=1)


@TASKS.register(ClassificationConfig)
class Classification(Task):
    """Cross-entropy of logits [N, classes] and classes [N].

    The held-out loss has neither label smoothing nor class weights.

    Args:
        data: dataset whose class count the logits must match; None skips the check.

    Raises:
        UserError: the targets are not class labels, or `class_weights` has the wrong length.
    """

    has_classes = True

    def __init__(self, config: ClassificationConfig | None = None, data: Data | None = None) -> None:
        config = config or ClassificationConfig()
        if data is not None and data.task == "regression":
            raise UserError(
                "got task classification for a target that is read as continuous values, expected regression; set"
                " task.name=regression, or set data.target_type=classes if the table's target holds class labels"
            )
        if data is not None and data.classes == 1:
            raise UserError("got 1 class, expected at least 2; check that the labels are integer class indices")
        self._classes = data.classes if data is not None else None
        weights = config.class_weights
        if weights is not None and self._classes not in (None, len(weights)):
            raise UserError(
                f"task.class_weights: got {len(weights)} weights, expected one for each of {self._classes} classes"
            )
        self._top_k = config.top_k or (5 if (self._classes or 0) >= _MIN_CLASSES_FOR_TOP_5 else 1)
        self._smoothing = config.label_smoothing
        self._weights = None if weights is None else torch.tensor(weights)

    def _validated_logits(self, outputs: Any, targets: Tensor) -> Tensor:
        expected_shape = f"[{len(targets)}, {self._classes or 'classes'}]"
        logits = extract_logits(outputs, expected_shape)
        if logits.dim() != 2 or len(logits) != len(targets) or logits.shape[1] != (self._classes or logits.shape[1]):
            raise UserError(
                f"got {list(logits.shape)} from the model for {len(targets)} samples, expected logits {expected_shape}"
            )
        return logits

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        targets = get_targets(batch)
        logits = self._validated_logits(outputs, targets)
        weights = self._class_weights_on_device(logits.device)
        if weights is None:
            return functional.cross_entropy(logits, targets, label_smoothing=self._smoothing)
        loss_sum = functional.cross_entropy(logits, targets, weights, reduction="sum", label_smoothing=self._smoothing)
        return loss_sum / weights[targets].sum().clamp_min(torch.finfo(weights.dtype).tiny)

    def _class_weights_on_device(self, device: torch.device) -> Tensor | None:
        if self._weights is not None:
            self._weights = self._weights.to(device)
        return self._weights

    def weight(self, batch: Batch) -> int | Tensor:
        """Return the sum of the samples' class weights, or the batch size without class weights."""
        targets = get_targets(batch)
        weights = self._class_weights_on_device(targets.device)
        return self.count(batch) if weights is None else weights[targets].sum()

    def weighs_samples_equally(self) -> bool:
        return self._weights is None and type(self).weight is Classification.weight and type(self).count is Task.count

    def test_loss(self, outputs: Any, batch: Batch) -> Tensor:
        targets = get_targets(batch)
        logits = self._validated_logits(outputs, targets)
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))  # a 16-bit sum has only three digits
        return functional.cross_entropy(logits, targets, reduction="sum")

    def metrics(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        targets = get_targets(batch)
        logits = self._validated_logits(outputs, targets)
        correct_counts = {"accuracy": (logits.argmax(1) == targets).sum()}
        if self._top_k > 1:
            top_classes = logits.topk(min(self._top_k, logits.shape[1])).indices
            correct_counts[f"top{self._top_k}_accuracy"] = (top_classes == targets[:, None]).sum()
        return correct_counts
