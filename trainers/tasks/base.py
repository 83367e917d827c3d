"""Base class and registry of tasks.

A task defines the loss that training minimizes and the metrics of a model; the training loop and the evaluation call
only its methods. To add a task, add a file with its options and class, and import it in `trainers/tasks/__init__.py`.
"""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from torch import Tensor, nn

from gosgd.configs.component_registry import Registry
from gosgd.configs.schema_base import Config
from gosgd.configs.user_code_location import message
from gosgd.regularizers.layer_selection import call, in_evaluation
from gosgd.regularizers.padding import MASK
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import IGNORED as IGNORED
from gosgd.trainers.data.batch import Batch, inputs_of, targets_of
from gosgd.utils.errors import UserError


class TaskConfig(Config):
    """Options of every registered task."""

    name: str


class Task(ABC):
    """Loss and metrics of a model on a batch; a subclass needs only `loss`."""

    has_classes: ClassVar[bool] = False
    """Whether every sample has one class, which some regularizers require."""

    def forward(self, model: nn.Module, batch: Batch) -> Any:
        """Call the model on the inputs of a batch: a tensor, several tensors, or tensors by name."""
        return call(model, inputs_of(batch))

    @abstractmethod
    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Scalar that training minimizes: the mean over the batch.

        Args:
            outputs: result of `forward`.
        """

    def metrics(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        """Further figures as sums over the batch; their means are reported in training and on held-out data."""
        return {}

    def test_loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Loss on held-out data as sum over the batch; by default that of training."""
        return self.loss(outputs, batch) * self.count(batch)

    def count(self, batch: Batch) -> int | Tensor:
        """Number of terms in the mean over a batch: by default its samples."""
        return len(targets_of(batch))

    def weight(self, batch: Batch) -> int | Tensor:
        """Sum of the weights of these terms; by default all are 1."""
        return self.count(batch)

    def token_mask(self, batch: Batch) -> Tensor | None:
        """[N, T], true for tokens and false for padding, which regularizers leave out; None without padding."""
        mask = batch.get(MASK) if isinstance(batch, dict) else None
        return mask != 0 if mask is not None and mask.dim() == 2 else None

    def weighs_samples_equally(self) -> bool:
        """Whether `weight` is known to be the number of samples, so that it needs no look at them."""
        return type(self).weight is Task.weight and type(self).count is Task.count

    def figures(self, means: Mapping[str, float]) -> dict[str, float]:
        """Figures to report, from the mean `loss` and the means of `metrics`."""
        return dict(means)


def check_model(task: Task, model: nn.Module, batch: Batch, data: Data | None = None) -> None:
    """Check that a task can train a model, by evaluating a batch; this also initializes lazy layers.

    Args:
        data: the origin of the batch.

    Raises:
        UserError: the model does not accept the batch, or its outputs do not fit the task.
    """
    with in_evaluation(model):
        try:
            outputs = task.forward(model, batch)
        except UserError:
            raise
        except Exception as error:  # the user's code may raise anything
            raise UserError(
                f"got a model ({type(model).__name__}) that does not accept {_describe(batch)}: {type(error).__name__}:"
                f" {message(error, whole=False)}"
            ) from error
        if data is not None and data.renumbering and not task.has_classes:
            # One output can separate two classes. With more, it is a regression on their indices.
            values = getattr(outputs, "logits", outputs)
            if data.classes > 2 and isinstance(values, Tensor) and values.numel() == len(targets_of(batch)):
                raise UserError(f"the model predicts one number, but {data.renumbering}")
        loss: Any = task.loss(outputs, batch)
        if not isinstance(loss, Tensor) or loss.dim():
            got = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
            raise UserError(f"{type(task).__name__}.loss returned {got}, expected a scalar tensor: return the mean")
        # The training reads these sums only every `run.log_every` steps, and at the end.
        sums = {"test_loss": task.test_loss(outputs, batch)}
        with contextlib.suppress(Exception):  # two samples may be too few; the first step shows other mistakes
            sums |= task.metrics(outputs, batch)
    for name, value in sums.items():
        if isinstance(value, Tensor) and value.numel() != 1:
            raise UserError(
                f"{type(task).__name__} returned shape {list(value.shape)} for {name!r}, expected a scalar: the sum"
                " over the batch"
            )


def _describe(batch: Batch) -> str:
    inputs = inputs_of(batch)
    if isinstance(inputs, dict):
        return f"the inputs {', '.join(inputs)}"
    described = []
    for part in [inputs] if isinstance(inputs, Tensor) else inputs:
        values = "" if part.is_floating_point() or part.is_complex() else f" with ids up to {int(part.max())}"
        described.append(f"{list(part.shape[1:])}{values}")
    return f"samples {', '.join(described)}"


TASKS: Registry[Callable[[Any, Data], Task]] = Registry("task")


def logits_of(outputs: Any, expected: str) -> Tensor:
    """Logits of a model that returns them as a tensor or, as in transformers, as the attribute `logits`.

    Raises:
        UserError: the model returned something else.
    """
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, Tensor):
        raise UserError(
            f"got a {type(outputs).__name__} from the model, expected logits {expected} as a tensor or in the attribute"
            " `logits`"
        )
    return logits
