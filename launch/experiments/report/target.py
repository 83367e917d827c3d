"""Parses a goal such as `--target accuracy=0.9`, and finds the first evaluation that reaches it."""

import math
import re
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from gosgd.launch.experiments.report.local_models import LOCAL_PREFIX
from gosgd.trainers.monitor_options import default_metric_mode
from gosgd.utils.errors import UserError, describe

_TARGET_PATTERN = re.compile(r"\s*(?:test_)?([^<>=\s]+)\s*([<>]=?|==?)\s*(\S+?)\s*(%?)\s*")


class Target(NamedTuple):
    """A goal for an evaluation metric, such as accuracy >= 0.9. `local_*` metrics are means over per-worker models."""

    metric: str
    value: float
    is_maximized: bool
    is_strict: bool = False  # whether a metric that equals the value misses the target

    @classmethod
    def parse(cls, text: str, check_range: bool = True) -> Target:
        """Read `accuracy=0.9`, `accuracy=90%`, `loss=0.3`, or `METRIC>=VALUE` and `METRIC<=VALUE` for any metric.

        Raises:
            UserError: the text is malformed, or it is unknown whether the metric is maximized or minimized.
        """
        match = _TARGET_PATTERN.fullmatch(text.replace("≥", ">=").replace("≤", "<="))
        try:
            # In floating point, 99.9 / 100 is above 0.999, which 999 of 1,000 correct samples would then miss.
            value = float(Decimal(match[3]) / (100 if match[4] else 1)) if match else math.nan
        except ArithmeticError:
            value = math.nan
        if match is None or not math.isfinite(value):
            raise UserError(f"--target: got {describe(text)}, expected METRIC=VALUE, such as accuracy=0.9 or loss=0.3")
        metric, operator = match[1], match[2]
        name, has_direction = metric.removeprefix(LOCAL_PREFIX), operator[0] in "<>"
        is_fraction = name in ("accuracy", "top5_accuracy") if has_direction else name.endswith("accuracy")
        if check_range and is_fraction and value > 1:
            raise UserError(f"--target: got {text}, expected an accuracy of at most 1, such as 0.9 or 90%")
        if has_direction:
            return cls(metric, value, operator[0] == ">", is_strict=len(operator) == 1)
        mode = default_metric_mode(name)
        if mode is None:
            raise UserError(
                f"--target: got the metric {metric}, expected a built-in one such as accuracy or loss; for a custom"
                f" one, give its direction: '{metric}>={value:g}' or '{metric}<={value:g}'"
            )
        return cls(metric, value, mode == "max")

    def __str__(self) -> str:
        return f"{self.metric}{'>' if self.is_maximized else '<'}{'' if self.is_strict else '='}{self.value:.15g}"

    @property
    def key(self) -> str:
        """The metric's key in an evaluation record."""
        return f"test_{self.metric}"

    def first_eval_reaching(self, evaluations: Iterable[dict[str, Any]]) -> dict[str, Any] | None:
        """Return the first evaluation that is at least as good as the target."""
        return next(filter(self._is_reached, evaluations), None)

    def _is_reached(self, evaluation: Mapping[str, Any]) -> bool:
        value = evaluation.get(self.key)
        if value is None or (self.is_strict and value == self.value):
            return False
        return bool(value >= self.value if self.is_maximized else value <= self.value)

    def check(self, evaluations: Iterable[Mapping[str, Any]]) -> None:
        """Raise a `UserError` if evaluations exist but none of them contains the target metric."""
        metric_names = {key.removeprefix("test_") for line in evaluations for key in line if key.startswith("test_")}
        if metric_names and self.metric not in metric_names:
            is_local = self.metric.removeprefix(LOCAL_PREFIX) in metric_names
            hint = "; train with run.eval_local=true to evaluate the local models" if is_local else ""
            raise UserError(
                f"--target: got the metric {self.metric}, expected one of {', '.join(sorted(metric_names))}{hint}"
            )
