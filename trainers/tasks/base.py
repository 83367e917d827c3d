"""Base class and registry of tasks.

A task defines the loss that training minimizes and the metrics of a model; the training loop and the evaluation call
only its methods. To add a task, add a file with its options and class, and import it in `trainers/tasks/__init__.py`.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from torch import Tensor, nn

from gosgd.configs.component_registry import Registry
from gosgd.configs.schema_base import Config
from gosgd.configs.user_code_location import format_user_error
from gosgd.regularizers.layer_selection import call, eval_mode
from gosgd.regularizers.padding import MASK_ARGUMENT
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import IGNORE_INDEX as IGNORE_INDEX
from gosgd.trainers.data.batch import Batch, get_inputs, get_targets
from gosgd.utils.errors import UserError


class TaskConfig(Config):
    """Options of every registered task."""

    name: str


class Task(ABC):
    """Loss and metrics of a model on a batch; a subclass needs only `loss`."""

    has_classes: ClassVar[bool] = False
    """Whether every sample has one class, which some regularizers require."""

    def forward(self, model: nn.Module, batch: Batch) -> Any:
        """Call the model on a batch's inputs, which may be a tensor, a sequence of tensors or a dict of tensors."""
        return call(model, get_inputs(batch))

    @abstractmethod
    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Return the scalar training loss, averaged over the batch. `outputs` is the result of `forward`."""

    def regularizer_targets(self, batch: Batch) -> Tensor | list[Tensor | None]:
        """Return the labels for regularizers such as REVE; by default, the batch's targets.

        If `forward` runs several passes with gradients, return a list with each one's labels, or None if it has none.
        """
        return get_targets(batch)

    def metrics(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        """Return additional metrics, summed over the batch, whose means are logged. By default there are none."""
        return {}

    def test_loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Return the evaluation loss, summed over the batch. Defaults to the training loss."""
        return self.loss(outputs, batch) * self.count(batch)

    def count(self, batch: Batch) -> int | Tensor:
        """Return the number of items, such as tokens, that the loss averages over. Defaults to the batch size."""
        return len(get_targets(batch))

    def weight(self, batch: Batch) -> int | Tensor:
        """Return the denominator of the mean loss, such as the sum of class weights. Defaults to `count`."""
        return self.count(batch)

    def token_mask(self, batch: Batch) -> Tensor | None:
        """Return a mask [N, T] that is False at padding, which regularizers ignore, or None if there is no padding."""
        mask = batch.get(MASK_ARGUMENT) if isinstance(batch, dict) else None
        return mask != 0 if mask is not None and mask.dim() == 2 else None

    def weighs_samples_equally(self) -> bool:
        """Return whether the loss is a plain mean over samples, so its denominator is known without loading a batch."""
        return type(self).weight is Task.weight and type(self).count is Task.count

    def figures(self, means: Mapping[str, float]) -> dict[str, float]:
        """Return the metrics to log, given their mean values. Override this to add derived ones, such as perplexity."""
        return dict(means)


def check_model(task: Task, model: nn.Module, batch: Batch, data: Data | None = None) -> None:
    """Check that a task can train a model by evaluating one batch. This also initializes lazy layers.

    Raises:
        UserError: the model does not accept the batch, or its outputs do not fit the task.
    """
    with eval_mode(model):
        try:
            outputs = task.forward(model, batch)
        except UserError:
            raise
        except Exception as error:  # the user's code may raise anything
            raise UserError(
                f"got a model ({type(model).__name__}) that does not accept {_describe_inputs(batch)}:"
                f" {type(error).__name__}: {format_user_error(error, whole=False)}"
            ) from error
        if data is not None and data.renumbering and not task.has_classes:
            # Numeric targets were replaced by class indices, so a single-output model would regress the wrong values.
            predictions = getattr(outputs, "logits", outputs)
            if data.classes > 2 and isinstance(predictions, Tensor) and predictions.numel() == len(get_targets(batch)):
                raise UserError(f"the model predicts one number, but {data.renumbering}")
        loss: Any = task.loss(outputs, batch)
        if not isinstance(loss, Tensor) or loss.dim():
            actual = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
            raise UserError(f"{type(task).__name__}.loss returned {actual}, expected a scalar tensor: return the mean")
        # Check the metric shapes now, because training would not notice a mistake until it first logs them.
        metric_sums = {"test_loss": task.test_loss(outputs, batch)}
        with contextlib.suppress(Exception):  # a metric may fail on this tiny batch; real bugs raise in training
            metric_sums |= task.metrics(outputs, batch)
    for name, value in metric_sums.items():
        if isinstance(value, Tensor) and value.numel() != 1:
            raise UserError(
                f"{type(task).__name__} returned shape {list(value.shape)} for {name!r}, expected a scalar: the sum"
                " over the batch"
            )


def _describe_inputs(batch: Batch) -> str:
    inputs = get_inputs(batch)
    if isinstance(inputs, dict):
        return f"the inputs {', '.join(inputs)}"
    descriptions = []
    for tensor in [inputs] if isinstance(inputs, Tensor) else inputs:
        id_range = "" if tensor.is_floating_point() or tensor.is_complex() else f" with ids up to {int(tensor.max())}"
        descriptions.append(f"{list(tensor.shape[1:])}{id_range}")
    return f"samples {', '.join(descriptions)}"


TASKS: Registry[Callable[[Any, Data], Task]] = Registry("task")


def extract_logits(outputs: Any, expected: str) -> Tensor:
    """Extract the logits from a model output, which is a tensor or has a `logits` attribute as in transformers."""
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, Tensor):
        raise UserError(
            f"got a {type(outputs).__name__} from the model, expected logits {expected} as a tensor or in the attribute"
            " `logits`"
        )
    return logits
