"""What a simulated job computes besides its local steps: messages, PowerSGD and orthogonalization."""

from typing import NamedTuple

import numpy as np
import torch

from gosgd.gossip.compression.base import Placement
from gosgd.gossip.compression.ddp_options import PowerSGDOptions
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.simulation.options import POWERSGD_KEY_PATTERN, SimulateConfig
from gosgd.utils.errors import UserError

UNCOMPRESSED = "none"
ASYNC_DILOCO = "async_diloco"
"""The name of that method's own format in `simulate.write_time` and `simulate.merge_time`."""


class Workload(NamedTuple):
    """The settings of a job that decide which of the simulation's times apply to it."""

    message_format: str = UNCOMPRESSED
    compression: Compression | None = None
    powersgd: PowerSGDOptions | None = None
    orthogonalizes_steps: bool = False
    orthogonalizes_messages: bool = False


class ComputationTimes:
    """The seconds that a job's GPUs spend on one whole model.

    Raises:
        UserError: the options have times by format, but none for the job's.
    """

    def __init__(self, options: SimulateConfig, workload: Workload) -> None:
        self._compression = workload.compression
        self.write_s = _time_of_format("write_time", options.write_time, workload.message_format)
        self.merge_s = _time_of_format("merge_time", options.merge_time, workload.message_format)
        self.write_s += options.orthogonalize_time if workload.orthogonalizes_messages else 0.0
        self.orthogonalize_s = options.orthogonalize_time if workload.orthogonalizes_steps else 0.0
        self.powersgd_s = _powersgd_seconds(options.powersgd_time, workload.powersgd) if workload.powersgd else 0.0

    @property
    def message_s(self) -> float:
        return self.write_s + self.merge_s

    def message_bytes(self, vector_bytes: int, dtype: torch.dtype) -> int:
        """Return the size of the message with all weights that `write_s` and `merge_s` refer to."""
        if self._compression is None or not self.message_s:
            return vector_bytes
        return self._compression.sizer.scalable_bytes(Placement(0, (vector_bytes // dtype.itemsize,), dtype))


def powersgd_key(rank: int, dtype: str | None) -> str:
    return f"rank{rank}_{dtype}" if dtype else f"rank{rank}"


def _time_of_format(key: str, times: float | dict[str, float], message_format: str) -> float:
    if not isinstance(times, dict):
        return times
    if message_format not in times:
        raise UserError(
            f"simulate.{key}: got times for {', '.join(times) or 'no format'}, expected one for {message_format}; add"
            " it, or run gosgd calibrate on a job with this compressor"
        )
    return times[message_format]


def _powersgd_seconds(times: float | dict[str, float], hook: PowerSGDOptions) -> float:
    """Interpolate between the given ranks. Above them, the time is proportional to the rank."""
    if not isinstance(times, dict):
        return times
    matches = filter(None, map(POWERSGD_KEY_PATTERN.fullmatch, times))
    points = sorted((int(match["rank"]), times[match[0]]) for match in matches if match["dtype"] == hook.dtype)
    if not points:
        raise UserError(
            f"simulate.powersgd_time: got times for {', '.join(times) or 'no rank'}, expected one such as"
            f" {powersgd_key(hook.rank, hook.dtype)}; add it, or give a single time for all ranks"
        )
    ranks, seconds = zip(*points, strict=True)
    return float(np.interp(hook.rank, ranks, seconds) * max(1, hook.rank / ranks[-1]))
