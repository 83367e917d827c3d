"""Options for best-model selection and early stopping (`train.monitor`)."""

from collections.abc import Collection
from typing import Literal, Self

from pydantic import Field, model_validator

from gosgd.configs.schema_base import Config
from gosgd.utils.errors import ConfigError, UserError, suggestion

MetricMode = Literal["min", "max"]
_MINIMIZED_METRICS = ("loss", "mae", "rmse", "perplexity", "bits_per_byte", "bits_per_token")


def default_metric_mode(metric: str) -> MetricMode | None:
    """Return whether a built-in metric is minimized or maximized, or None for a custom metric."""
    if metric.endswith("accuracy"):
        return "max"
    return "min" if metric in _MINIMIZED_METRICS else None


class MonitorOptions(Config):
    """Selection of the best consensus model, and early stopping.

    Attributes:
        metric: a held-out metric with its name in the summary, such as `loss`, `accuracy` or `rmse`.
        mode: whether the smallest or the largest value is best; null: `max` for accuracies, and `min` for the other
            metrics of the built-in tasks.
        patience: early stopping: stop after this many evaluations in a row without an improvement; null: never.
    """

    metric: str = "loss"
    mode: MetricMode | None = None
    patience: int | None = Field(default=None, ge=1)

    @model_validator(mode="after")
    def _check_mode(self) -> Self:
        if self.mode is None and default_metric_mode(self.metric) is None:
            hint = suggestion(self.metric, ["accuracy", *_MINIMIZED_METRICS])
            raise UserError(f"got the custom metric {self.metric!r} without a mode, expected mode: min or max{hint}")
        return self

    @property
    def direction(self) -> MetricMode:
        """The effective mode, "min" or "max", inferred from the metric if `mode` is not set."""
        mode = self.mode or default_metric_mode(self.metric)
        assert mode is not None
        return mode

    def check_metric(self, reported: Collection[str]) -> None:
        """Raise `ConfigError` if the task does not report the monitored metric."""
        if self.metric not in reported:
            hint = suggestion(self.metric, reported)
            raise ConfigError(f"train.monitor.metric: got {self.metric!r}, expected one of {', '.join(reported)}{hint}")
