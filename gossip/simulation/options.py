"""The `simulate` configuration section, and parsers for sizes and bandwidths."""

import math
import re
from collections import Counter
from collections.abc import Iterable
from typing import Annotated, Any, Self

from pydantic import BeforeValidator, Field, field_validator, model_validator
from torch import Tensor

from gosgd.configs.schema_base import Config
from gosgd.utils.durations import parse_quantity, parse_seconds
from gosgd.utils.errors import UserError, describe

_UNIT_PREFIXES = {"": 1, "k": 1e3, "K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}
_BIT_RATE_UNITS = ("bit/s", "Bit/s", "bits/s", "bit", "bps")
_BANDWIDTH_UNITS = {
    prefix + unit: factor / (1 if unit in ("B/s", "Bps") else 8)
    for prefix, factor in _UNIT_PREFIXES.items()
    for unit in (*_BIT_RATE_UNITS, "b/s", "B/s", "Bps")
}
# "gb/s" is left out, because someone who ignores case may mean either bits or bytes.
_BANDWIDTH_UNITS |= {unit.lower(): rate for unit, rate in _BANDWIDTH_UNITS.items() if unit.endswith(_BIT_RATE_UNITS)}
_SIZE_UNITS = {prefix + "B": factor for prefix, factor in _UNIT_PREFIXES.items()}
_SHAPE_PATTERN = re.compile(r"[1-9][0-9]{0,11}x[1-9][0-9]{0,11}")
POWERSGD_KEY_PATTERN = re.compile(r"rank(?P<rank>[1-9][0-9]{0,5})(_(?P<dtype>bfloat16))?")
COMPUTATION_KEYS = ("write_time", "merge_time", "powersgd_time", "orthogonalize_time")
PositiveFloat = Annotated[float, Field(gt=0)]


def parse_bandwidth(bandwidth: str | None) -> float:
    """Convert a bandwidth to bytes per second. None, which means unlimited, and invalid text give infinity."""
    return parse_quantity(bandwidth, _BANDWIDTH_UNITS) or math.inf


def parse_size(size: str | None) -> float:
    """Convert a size to bytes. None and invalid text give 0."""
    return parse_quantity(size, _SIZE_UNITS) or 0.0


def format_bandwidth(bytes_per_s: float, digits: int = 15) -> str:
    megabits = float(f"{bytes_per_s * 8 / 1e6:.{digits}g}")
    return f"{megabits / 1e3:.15g}Gbit/s" if megabits >= 1e3 else f"{megabits:.15g}Mbit/s"


def count_shapes(parameters: Iterable[Tensor]) -> dict[str, int]:
    """Return the `model_shapes` of a model's parameters, which may be on the meta device."""
    shapes = (parameter.shape for parameter in parameters if parameter.requires_grad and parameter.numel())
    return dict(Counter(f"{math.prod(shape[:1])}x{math.prod(shape[1:])}" for shape in shapes))


def _parse_step_time(value: Any) -> float:
    seconds = parse_seconds(value) if isinstance(value, str) else value
    if not isinstance(seconds, int | float) or not 0 < seconds < math.inf:
        raise UserError(
            f"got {describe(value)}, expected a positive number of seconds such as 0.05, a duration such as 50ms, a"
            " list of these, or module:function"
        )
    return seconds


def _parse_computation_time(value: Any) -> float:
    seconds = parse_seconds(value) if isinstance(value, str) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
        raise UserError(f"got {describe(value)}, expected 0 or more seconds, such as 0.002 or 2ms")
    return float(seconds)


def _parse_named_times(value: Any) -> float | dict[str, float]:
    if isinstance(value, dict):
        return {name: _parse_computation_time(time) for name, time in value.items()}
    return _parse_computation_time(value)


ComputationTime = Annotated[float, BeforeValidator(_parse_computation_time)]
NamedTimes = Annotated[float | dict[str, float], BeforeValidator(_parse_named_times)]


class SimulateConfig(Config):
    """The simulated cluster that determines the reported times. All workers actually run on one host.

    Attributes:
        step_time: computation time of one local step: seconds or a duration such as `100ms`, a list with one per
            worker, or a function `package.module:name` of `(rank, step)`.
        jitter: sigma of a log-normal factor with mean 1 on the time of each step, drawn from the seed.
        backward_fraction: the part of a step during which gradients become ready, so that DDP can overlap their
            all-reduce; null for two thirds.
        bandwidth: bandwidth of a node's full-duplex link, such as `1Gbit/s` or `125MB/s`, or a list with one per node;
            null for unlimited.
        latency: one-way latency of a message between nodes, such as `5ms`, or a number of seconds.
        workers_per_node: this many consecutive workers form a node and share its link. A worker with `train.replicate`
            counts once.
        gpus_per_worker: time each worker as a DDP group of this many GPUs; null for `train.replicate`. One process can
            then train the group's whole batch, which is much faster.
        links_per_node: a node's `bandwidth` is divided equally among this many network cards, and its GPU i uses card
            i modulo that number.
        intra_node_bandwidth: bandwidth of each GPU inside a node, such as `300GB/s`; null for unlimited.
        model_size: time all messages and DDP's buckets as if the exchanged weights had this size, such as `100MB`.
        model_shapes: how many trained tensors of each shape the model of `model_size` has, such as
            `{768x3072: 12, 768x1: 24}`. A shape is the first dimension and the product of the others. They determine
            PowerSGD's bytes.
        write_time: computation time to write one message with all weights or gradients: seconds, a duration, or one
            for each compressor, such as `{none: 1ms, modulo: 3ms}`.
        merge_time: computation time to merge one such message, in the same forms.
        powersgd_time: computation time of PowerSGD in a step, or one for some ranks, such as
            `{rank1: 4ms, rank16: 9ms, rank16_bfloat16: 7ms}`.
        orthogonalize_time: computation time that `train.orthogonalize` adds to a step.
    """

    step_time: PositiveFloat | list[PositiveFloat] | str
    jitter: float = Field(default=0.0, ge=0, le=5)
    backward_fraction: Annotated[float, Field(ge=0, le=1)] | None = None
    bandwidth: str | list[str | None] | None = None
    latency: Annotated[float, Field(ge=0)] | str = 0.0
    workers_per_node: int = Field(default=1, ge=1)
    gpus_per_worker: Annotated[int, Field(ge=1, le=1024)] | None = None
    links_per_node: int = Field(default=1, ge=1, le=1024)
    intra_node_bandwidth: str | None = None
    model_size: str | None = None
    model_shapes: dict[str, Annotated[int, Field(ge=1, le=10**9)]] | None = None
    write_time: NamedTimes = 0.0
    merge_time: NamedTimes = 0.0
    powersgd_time: NamedTimes = 0.0
    orthogonalize_time: ComputationTime = 0.0

    @model_validator(mode="after")
    def _check_timed_model(self) -> Self:
        if self.model_shapes is not None and self.model_size is None:
            raise UserError("got model_shapes without model_size, expected both; set model_size to that model's bytes")
        return self

    @field_validator("model_shapes")
    @classmethod
    def _check_model_shapes(cls, shapes: dict[str, int] | None) -> dict[str, int] | None:
        for shape in [] if shapes is None else shapes or [""]:
            if not _SHAPE_PATTERN.fullmatch(shape):
                raise UserError(f"got {describe(shape or shapes)}, expected a shape such as 768x3072, with its count")
        return shapes

    @field_validator("powersgd_time")
    @classmethod
    def _check_powersgd_keys(cls, times: float | dict[str, float]) -> float | dict[str, float]:
        for key in times if isinstance(times, dict) else ():
            if not POWERSGD_KEY_PATTERN.fullmatch(key):
                raise UserError(f"got the key {describe(key)}, expected one such as rank4 or rank4_bfloat16")
        return times

    @field_validator("step_time", mode="before")
    @classmethod
    def _check_step_time(cls, value: Any) -> Any:
        if isinstance(value, str) and ":" in value:
            return value
        return list(map(_parse_step_time, value)) if isinstance(value, list) else _parse_step_time(value)

    @field_validator("bandwidth", "intra_node_bandwidth", mode="before")
    @classmethod
    def _check_bandwidth(cls, value: Any) -> Any:
        for rate in value if isinstance(value, list) else [value]:
            if rate is not None and not parse_quantity(rate, _BANDWIDTH_UNITS):
                raise UserError(
                    f"got {describe(rate)}, expected a positive rate with its unit, such as 1Gbit/s or 125MB/s, or null"
                    " for unlimited"
                )
        return value

    @field_validator("model_size", mode="before")
    @classmethod
    def _check_model_size(cls, value: Any) -> Any:
        # "7B" usually means seven billion parameters, so it must not be read as seven bytes.
        if value is not None and parse_size(value) < 1000:
            raise UserError(
                f"got {describe(value)}, expected a size of at least 1kB with its unit, such as 100MB; one billion"
                " float32 parameters are 4GB"
            )
        return value

    @field_validator("latency", mode="before")
    @classmethod
    def _check_latency(cls, value: Any) -> Any:
        is_seconds = isinstance(value, int | float) and 0 <= value < math.inf
        if not is_seconds and parse_seconds(value) is None:
            raise UserError(f"got {describe(value)}, expected a duration such as 5ms, 50us or 0.1s")
        return value

    @property
    def bytes_per_s(self) -> float:
        """The bandwidth of the slowest node, or infinity if unlimited."""
        return min(map(parse_bandwidth, self.bandwidth if isinstance(self.bandwidth, list) else [self.bandwidth]))

    def scaled_times(self, factor: float, keys: Iterable[str]) -> dict[str, Any]:
        """Return some of the `COMPUTATION_KEYS`, with all their times multiplied."""
        return {
            key: {name: factor * one for name, one in times.items()} if isinstance(times, dict) else factor * times
            for key, times in self.model_dump(include=set(keys)).items()
        }

    def has_links(self, workers: int) -> bool:
        """Return whether the workers are on several nodes, with a limited bandwidth or a latency between them."""
        return workers > self.workers_per_node and (self.bandwidth is not None or self.latency_s > 0)

    @property
    def model_bytes(self) -> float | None:
        return parse_quantity(self.model_size, _SIZE_UNITS)

    @property
    def shape_counts(self) -> dict[tuple[int, ...], int]:
        return {tuple(map(int, shape.split("x"))): count for shape, count in (self.model_shapes or {}).items()}

    @property
    def latency_s(self) -> float:
        return (parse_seconds(self.latency) or 0.0) if isinstance(self.latency, str) else self.latency
