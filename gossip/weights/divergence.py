"""Detects diverged weights, which are non-finite or so large that merging them would corrupt other workers."""

import math
from collections.abc import Callable
from operator import itemgetter
from typing import NamedTuple

import torch
from torch import Event, Tensor

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.tensor_pieces import iter_chunks

NORM_CHECK_INTERVAL = 10
"""Number of local steps between computations of the full parameter norm."""
MAX_GROWTH = 1000.0
"""Weights count as exploded if their root mean square (RMS) exceeds this factor times max(1, previous RMS)."""


def has_fast_dot(vector: Tensor) -> bool:
    """Return whether this is a float32 or float64 CPU tensor, for which `torch.dot` is much faster than a norm."""
    return vector.is_cpu and vector.dtype in (torch.float32, torch.float64)


def event_recorder(vector: Tensor) -> Callable[[], Event] | None:
    """Return a function that records an event on the current stream of the vector's device, or None for the CPU."""
    if vector.is_cpu:
        return None

    def record_event() -> Event:
        event = Event(vector.device)
        event.record(torch.accelerator.current_stream(vector.device))
        return event

    return record_event


def _norm(vector: Tensor) -> Tensor:
    """Return the L2 norm, accumulating float16 inputs in float32 to avoid overflow."""
    if vector.dtype != torch.float16:
        norm: Tensor = torch.linalg.vector_norm(vector)
        return norm
    chunks = (
        iter_chunks(vector) if vector.is_cpu else [vector]
    )  # on the CPU, torch would upcast the whole input at once
    return _norm(torch.stack([torch.linalg.vector_norm(chunk, dtype=torch.float32) for chunk in chunks]))


class AsyncRms:
    """The root mean square of a vector, computed asynchronously on GPUs. It is NaN or infinite if any element is.

    Args:
        record: records an event on the vector's current stream, to detect completion. None on the CPU.
        squares: the vector's sum of squares, if it has been computed.
    """

    def __init__(self, vector: Tensor, record: Callable[[], Event] | None, squares: Tensor | None = None) -> None:
        self._numel = max(1, vector.numel())
        if squares is None and has_fast_dot(vector):
            squares = torch.dot(vector, vector)
        self._norm_is_squared = squares is not None
        self._norm_value = _norm(vector) if squares is None else squares
        if record is not None:
            self._norm_value = self._norm_value.to("cpu", non_blocking=True)
        self._event = None if record is None else record()

    def ready(self) -> bool:
        return self._event is None or self._event.query()

    def read(self) -> float:
        """Return the root mean square, waiting for the device to compute it if necessary."""
        if self._event is not None:
            self._event.synchronize()
        result = float(self._norm_value)
        return math.sqrt(result / self._numel) if self._norm_is_squared else result / math.sqrt(self._numel)


class Divergence(NamedTuple):
    """Describes how a worker's weights have diverged.

    Attributes:
        text: message that names the parameter and the problem.
        finite: whether the parameter norm is still finite. Non-finite weights must never be sent.
    """

    text: str
    finite: bool


class DivergenceMonitor:
    """Monitors a worker's parameters for divergence without stalling the GPU.

    The RMS of all parameters is computed every few steps, and on a GPU it is read once it is ready. On a CPU, one
    element per tensor is also checked after every step, which catches NaN gradients immediately. All processes of a
    sharded worker report a divergence at the same step.

    Attributes:
        suspects_divergence: whether the weights looked non-finite or too large. `find_divergence` must then confirm it.
    """

    def __init__(self, flat: FlatParameters, shard: Shard) -> None:
        self._flat = flat
        self._shard = shard
        self._parameters = flat.vector[: flat.parameter_size]
        self._rms_limit = (
            math.inf
        )  # no limit until the first measurement, because the first step may be arbitrarily large
        self._record_event = event_recorder(flat.vector)
        self._pending_rms: AsyncRms | None = None
        self._norm_probe = self._make_norm_probe() if shard.count == 1 else None
        self._sqrt_numel = math.sqrt(flat.parameter_size)
        self.suspects_divergence = False

    def _make_norm_probe(self) -> Callable[[], float] | None:
        """Return a cheap NaN probe that computes the norm of each parameter's first element. None if unsupported."""
        if self._record_event is not None or not has_fast_dot(self._parameters):
            return None
        values = self._parameters.numpy().data
        first_elements = itemgetter(0, *self._flat.parameter_starts)
        return lambda: math.hypot(*first_elements(values))

    def after_step(self, process_steps: int) -> bool:
        """Run the cheap per-step divergence check, and return whether the full check `find_divergence` is needed."""
        if process_steps == 1 or process_steps % NORM_CHECK_INTERVAL == 0:
            self._check_pending_rms()
            self._pending_rms = self.measure(self._parameters)
            if self._pending_rms.ready():
                self._check_pending_rms()
            return self._shard.any(self.suspects_divergence)
        if self._pending_rms is not None and self._pending_rms.ready():
            self._check_pending_rms()
        if self._norm_probe is not None and not self._norm_probe() < self._rms_limit * self._sqrt_numel:
            self.suspects_divergence = True
        return self.suspects_divergence and self._shard.count == 1

    def measure(self, weights: Tensor) -> AsyncRms:
        """Start computing the RMS of the given weights."""
        return AsyncRms(weights, self._record_event)

    def _check_pending_rms(self) -> None:
        pending_rms, self._pending_rms = self._pending_rms, None
        if pending_rms is not None and self.is_within_limit(pending_rms):
            self._set_limit(pending_rms.read())

    def _set_limit(self, rms: float) -> None:
        self._rms_limit = MAX_GROWTH * max(1.0, rms)

    def is_within_limit(self, magnitude: AsyncRms) -> bool:
        """Return whether the RMS is below the divergence limit, so that the weights are safe to send to peers."""
        within_limit = magnitude.read() < self._rms_limit
        self.suspects_divergence |= not within_limit
        return within_limit

    def is_healthy(self) -> bool:
        """Check all parameters without affecting when a divergence is reported. Synchronizes the device."""
        return self.measure(self._parameters).read() < self._rms_limit

    def find_divergence(self) -> Divergence | None:
        """Check all parameters and describe the divergence, or return None. Synchronizes the device."""
        self.suspects_divergence = False
        self._pending_rms = None
        rms = self.measure(self._parameters).read()
        if rms < self._rms_limit:
            return None
        name = self._flat.nonfinite()
        if name is not None:
            return Divergence(f"parameter {name!r} is not finite", finite=False)
        name, max_abs = self._flat.largest()
        return Divergence(f"parameter {name!r} has exploded to {max_abs:.3g}", finite=math.isfinite(rms))

    def accept(self) -> None:
        """Use the current, finite parameter RMS as the new baseline for the divergence limit."""
        self._set_limit(self.measure(self._parameters).read())
