"""Regression: mean squared error on standardized targets, with MAE and RMSE in the target's units."""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import Batch, get_targets
from gosgd.trainers.data.preprocessing import TargetScale
from gosgd.trainers.tasks.base import TASKS, Task, TaskConfig, extract_logits
from gosgd.utils.errors import UserError


class RegressionConfig(TaskConfig):
    """Regression, which reports `mae` and `rmse` in the target's units."""

    name: Literal["regression"] = "regression"


@TASKS.register(RegressionConfig)
class Regression(Task):
    """Mean squared error of outputs [N, K] and targets [N, K]. With one target, either may be [N].

    The model learns (target − mean) / std, so that its initialization and learning rate suit targets of any scale.
    Always predicting the mean has a loss of 1.

    Raises:
        UserError: the data was not read for regression.
    """

    def __init__(self, config: RegressionConfig | None = None, data: Data | None = None) -> None:
        scale = None if data is None else data.preprocessing.target_scale
        if scale is None:
            raise UserError(
                "task: got regression, but the model was trained for another task; use the same task as in training"
            )
        # Use float64, because float32 cannot resolve differences between large targets such as timestamps.
        self._scale = torch.tensor([scale.mean, scale.std], dtype=torch.float64)

    def _residuals(self, outputs: Any, batch: Batch) -> Tensor:
        """Return the residuals [N, K] in standardized target units."""
        targets = get_targets(batch)
        shape = (len(targets), self._scale.shape[1])
        predictions = extract_logits(outputs, str(list(shape)))
        if predictions.shape[:1] != shape[:1] or predictions.numel() != targets.numel():
            raise UserError(
                f"got {list(predictions.shape)} from the model for {len(targets)} samples, expected {list(shape)}: one"
                " output per target"
            )
        self._scale = self._scale.to(targets.device)
        mean, std = self._scale.unbind()
        return predictions.reshape(shape) - (targets.reshape(shape) - mean) / std

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Mean squared error of the standardized targets."""
        return self._residuals(outputs, batch).square().mean().float()

    def metrics(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        """Return the summed absolute and squared errors. RMSE is derived later, because it is not additive."""
        errors = self._residuals(outputs, batch) * self._scale[1]
        return {"mae": errors.abs().mean(1).sum(), "mse": errors.square().mean(1).sum()}

    def figures(self, means: Mapping[str, float]) -> dict[str, float]:
        """Report RMSE instead of MSE."""
        other_metrics = {name: mean for name, mean in means.items() if name != "mse"}
        return {"mae": means["mae"], "rmse": math.sqrt(means["mse"])} | other_metrics


def predict_in_target_units(model: nn.Module, scale: TargetScale) -> None:
    """Undo target standardization with a forward hook, which preserves the model's class and state dict keys."""
    model.register_forward_hook(partial(_undo_standardization, scale))


def _undo_standardization(scale: TargetScale, model: nn.Module, inputs: Any, outputs: Any) -> Any:
    standardized = extract_logits(outputs, "[N, targets]")
    mean, std = torch.tensor([scale.mean, scale.std], dtype=torch.float64, device=standardized.device)
    predictions = (standardized.reshape(-1, len(mean)) * std + mean).reshape(standardized.shape)
    if isinstance(outputs, Tensor):
        return predictions
    outputs.logits = predictions
    return outputs
