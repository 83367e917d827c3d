"""The `simulate` section of a job, and the units of its values."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field, field_validator

from gosgd.configs.schema_base import Config
from gosgd.utils.errors import UserError, describe

_SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "µs": 1e-6}
_PREFIXES = {"": 1, "k": 1e3, "K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}
_BYTES_PER_S = {
    prefix + unit: factor * nbytes
    for prefix, factor in _PREFIXES.items()
    for unit, nbytes in (("bit/s", 1 / 8), ("bps", 1 / 8), ("B/s", 1))
}
_QUANTITY = re.compile(r"((?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d{1,2})?) ?(\D+)")
Positive = Annotated[float, Field(gt=0)]


def _parse(text: Any, units: Mapping[str, float]) -> float | None:
    match = _QUANTITY.fullmatch(str(text))
    return float(match[1]) * units[match[2]] if match and match[2] in units else None


class SimulateConfig(Config):
    """The cluster whose time is simulated. The workers run on one host, and each has a network link of its own.

    Attributes:
        step_time: simulated seconds of one local step: a number, a list with one number per worker, or a function
            `package.module:name` of `(rank, step)`.
        jitter: sigma of a log-normal factor with mean 1 on the time of each step, drawn from the seed.
        bandwidth: bandwidth of each worker's full-duplex link and of the parameter server's, such as `1Gbit/s` or
            `125MB/s`; null for unlimited.
        latency: one-way latency of a message, such as `5ms`, or a number of seconds.
    """

    step_time: Positive | list[Positive] | str
    jitter: float = Field(default=0.0, ge=0, le=5)
    bandwidth: str | None = None
    latency: Annotated[float, Field(ge=0)] | str = 0.0

    @field_validator("step_time", mode="before")
    @classmethod
    def _check_step_time(cls, value: Any) -> Any:
        if isinstance(value, str) and ":" in value:
            return value
        for seconds in value if isinstance(value, list) else [value]:
            if not isinstance(seconds, int | float) or seconds <= 0:
                raise UserError(
                    f"got {describe(seconds)}, expected a positive number of seconds such as 0.05, a list of such"
                    " numbers, or module:function"
                )
        return value

    @field_validator("bandwidth", mode="before")
    @classmethod
    def _check_bandwidth(cls, value: Any) -> Any:
        if value is not None and not _parse(value, _BYTES_PER_S):
            raise UserError(
                f"got {describe(value)}, expected a positive rate with its unit, such as 1Gbit/s or 125MB/s, or null"
                " for unlimited"
            )
        return value

    @field_validator("latency", mode="before")
    @classmethod
    def _check_latency(cls, value: Any) -> Any:
        is_seconds = isinstance(value, int | float) and value >= 0
        if not is_seconds and _parse(value, _SECONDS) is None:
            raise UserError(f"got {describe(value)}, expected a duration such as 5ms, 50us or 0.1s")
        return value

    @property
    def bytes_per_s(self) -> float:
        """The bandwidth, which is infinite without a limit."""
        return _parse(self.bandwidth, _BYTES_PER_S) or math.inf

    @property
    def latency_s(self) -> float:
        """The latency in seconds."""
        return (_parse(self.latency, _SECONDS) or 0.0) if isinstance(self.latency, str) else self.latency
