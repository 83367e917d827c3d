"""Detection of weights that have diverged: they are not finite, or so large that a merge would ruin another worker."""

from __future__ import annotations

import math
from collections.abc import Callable
from operator import itemgetter
from typing import NamedTuple

import torch
from torch import Event, Tensor

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.tensor_pieces import pieces

MEASURED_EVERY = 10
"""Local steps between two measurements of all parameters."""
GROWTH = 1000.0
"""Weights have exploded if their root mean square is this many times that of the last measurement, or of 1 if more."""


def has_fast_dot(vector: Tensor) -> bool:
    """Return whether a vector is on a CPU, which computes `torch.dot` several times as fast as its norm."""
    return vector.is_cpu and vector.dtype in (torch.float32, torch.float64)


def event_recorder(vector: Tensor) -> Callable[[], Event] | None:
    """Return a function for the event after the work that the device of a vector has been given. A CPU has none."""
    if vector.is_cpu:
        return None

    def record() -> Event:
        event = Event(vector.device)
        event.record(torch.accelerator.current_stream(vector.device))
        return event

    return record


def _norm(vector: Tensor) -> Tensor:
    """Return the Euclidean norm. For float16 it is computed in float32, because it may exceed the range."""
    if vector.dtype != torch.float16:
        norm: Tensor = torch.linalg.vector_norm(vector)
        return norm
    parts = pieces(vector) if vector.is_cpu else [vector]  # a CPU converts its whole input first
    return _norm(torch.stack([torch.linalg.vector_norm(part, dtype=torch.float32) for part in parts]))


class Magnitude:
    """Root mean square of a vector, which is NaN or infinite if an element is. A GPU computes it later, in its order.

    Args:
        vector: [n].
        record: the `event_recorder` of its device.
        squares: the sum of its squares, if a CPU has computed that already.
    """

    def __init__(self, vector: Tensor, record: Callable[[], Event] | None, squares: Tensor | None = None) -> None:
        self._length = max(1, vector.numel())
        self._squared = has_fast_dot(vector)
        if self._squared:
            self._result = torch.dot(vector, vector) if squares is None else squares
        else:
            self._result = _norm(vector).to("cpu", non_blocking=True)
        self._event = None if record is None else record()

    def ready(self) -> bool:
        """Return whether the device has computed the value."""
        return self._event is None or self._event.query()

    def read(self) -> float:
        """Return the value. This waits if the device has not computed it yet."""
        if self._event is not None:
            self._event.synchronize()
        result = float(self._result)
        return math.sqrt(result / self._length) if self._squared else result / math.sqrt(self._length)


class Divergence(NamedTuple):
    """Weights that have diverged.

    Attributes:
        text: names the parameter and what is wrong with it.
        finite: whether the norm of the parameters is still finite. If not, they can never be sent.
    """

    text: str
    finite: bool


class DivergenceWatch:
    """Watches the parameters of one worker, without making a GPU wait.

    All parameters are measured every few steps. On a GPU the result is read after the first step at which it is
    complete. On a CPU one element of each tensor is read after every step, too, which finds a NaN gradient at once.

    Args:
        shard: of this process. The processes of a sharded worker must react after the same step.

    Attributes:
        suspects: whether a measurement was too large, so that `examine` has to be called.
    """

    def __init__(self, flat: FlatParameters, shard: Shard) -> None:
        self._flat = flat
        self._shard = shard
        self._parameters = flat.vector[: flat.parameter_size]
        self._limit = math.inf  # the first step may move the weights by any distance
        self._record = event_recorder(flat.vector)
        self._pending: Magnitude | None = None
        self._sample = self._sampler() if shard.count == 1 else None
        self._root_of_size = math.sqrt(flat.parameter_size)
        self.suspects = False

    def _sampler(self) -> Callable[[], float] | None:
        """Return a function for the norm of the first elements of all parameters, which needs no call of torch."""
        if self._record is not None or not has_fast_dot(self._parameters):
            return None
        values = self._parameters.numpy().data
        first_elements = itemgetter(0, *self._flat.parameter_starts)
        return lambda: math.hypot(*first_elements(values))

    def after_step(self, process_steps: int) -> bool:
        """Look at the weights after a local step, and return whether `examine` has to be called."""
        if process_steps == 1 or process_steps % MEASURED_EVERY == 0:
            self._read_pending()
            self._pending = self.measure(self._parameters)
            if self._pending.ready():
                self._read_pending()
            return self._shard.any(self.suspects)
        if self._pending is not None and self._pending.ready():
            self._read_pending()
        if self._sample is not None and not self._sample() < self._limit * self._root_of_size:
            self.suspects = True
        return self.suspects and self._shard.count == 1

    def measure(self, weights: Tensor) -> Magnitude:
        """Request the magnitude of the parameters, or of a part of them."""
        return Magnitude(weights, self._record)

    def _read_pending(self) -> None:
        magnitude, self._pending = self._pending, None
        if magnitude is not None and self.approves(magnitude):
            self._set_limit(magnitude.read())

    def _set_limit(self, size: float) -> None:
        self._limit = GROWTH * max(1.0, size)

    def approves(self, magnitude: Magnitude) -> bool:
        """Return whether weights of this magnitude may be given to others."""
        good = magnitude.read() < self._limit
        self.suspects |= not good
        return good

    def examine(self) -> Divergence | None:
        """Return what is wrong with the present parameters, if anything. This waits for the device."""
        self.suspects = False
        self._pending = None
        size = self.measure(self._parameters).read()
        if size < self._limit:
            return None
        name = self._flat.nonfinite()
        if name is not None:
            return Divergence(f"parameter {name!r} is not finite", finite=False)
        name, largest = self._flat.largest()
        return Divergence(f"parameter {name!r} has exploded to {largest:.3g}", finite=math.isfinite(size))

    def accept(self) -> None:
        """Regard the present size of the parameters, which are finite, as normal."""
        self._set_limit(self.measure(self._parameters).read())
