"""Mixes a snapshot s of the weights in the background, and applies the result after further local steps.

    w <- K s + a (w - s)

a is 1, except in push-sum, where it is the worker's mass before the exchange divided by its mass afterwards.

Buffers are also clamped between w and K s. A running statistic forgets s during the local steps, so the plain
correction would overshoot, and could make a variance negative.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.runtime.devices.background_queue import BackgroundQueue
from gosgd.gossip.weights.flat_parameters import FlatParameters

_BUCKETS = 16
_BUCKET_SIZES = 2**16, 2**26
"""Bounds on the elements of a bucket. A large model gets large buckets, so that a GPU launches few kernels."""


def bucket_size(dimension: int) -> int:
    """Return the number of elements that are mixed at a time."""
    smallest, largest = _BUCKET_SIZES
    return min(dimension, largest, max(smallest, -(-dimension // _BUCKETS)))


def extra_copies(dimension: int) -> float:
    """Return the memory in copies of the weights: the snapshot, and a bucket each for s, messages and their sum."""
    return 1 + 3 * bucket_size(dimension) / dimension


@dataclass
class PendingTransfer:
    """An exchange that has started, but has not been applied.

    Attributes:
        due: the step count at which it is applied.
        mix: multiplies a bucket by K in place, together with the other workers.
        check: raises a `UserError` if the workers have different matrices.
        mass_ratio: a.
        masses: the push-sum weights of all workers after the exchange.
        simulated_ends: when each worker has its result in simulated time.
    """

    due: int
    mix: Callable[[Tensor], object] = lambda bucket: None
    check: Callable[[], None] = lambda: None
    mass_ratio: float = 1.0
    masses: list[float] = field(default_factory=list)
    simulated_ends: list[float] = field(default_factory=list)


_STORED = ("due", "mass_ratio", "masses", "simulated_ends")


@dataclass
class _Bucket:
    """Views of one part of the vectors. Its first `parameter_size` elements are parameters, and the others buffers."""

    weights: Tensor
    result: Tensor
    buffer_snapshot: Tensor
    parameter_size: int
    wait: Callable[[], None] = lambda: None

    def take_snapshot(self) -> None:
        self.result.copy_(self.weights)
        if len(self.buffer_snapshot):
            self.buffer_snapshot.copy_(self.weights[self.parameter_size :])

    def mix(self, transfer: PendingTransfer, scratch: Tensor) -> None:
        """Turn the snapshot into K s - a s for parameters, so that they need no second copy, and K s for buffers."""
        parameters = self.result[: self.parameter_size]
        snapshot = scratch[: self.parameter_size].copy_(parameters)
        transfer.mix(self.result)
        parameters.sub_(snapshot, alpha=transfer.mass_ratio)

    def apply(self, transfer: PendingTransfer) -> None:
        parameters, buffers = self.weights.tensor_split([self.parameter_size])
        correction, mixed = self.result.tensor_split([self.parameter_size])
        torch.add(correction, parameters, alpha=transfer.mass_ratio, out=parameters)
        if len(buffers):
            corrected = buffers + (mixed - self.buffer_snapshot)
            torch.clamp(corrected, torch.minimum(buffers, mixed), torch.maximum(buffers, mixed), out=buffers)


class DelayedMixing:
    """The memory and the background work of one worker, which has at most one transfer in flight.

    Args:
        in_thread: see `BackgroundQueue`.
    """

    def __init__(self, flat: FlatParameters, in_thread: bool) -> None:
        self.in_flight: PendingTransfer | None = None
        self._in_thread = in_thread
        self._queue = BackgroundQueue(flat.vector.device, in_thread)
        # Both streams use these tensors. They live as long as the exchange, so the allocator never reuses them early.
        size = bucket_size(flat.dimension)
        self._result = torch.zeros_like(flat.vector)
        self._buffer_snapshot = torch.zeros_like(flat.vector[flat.parameter_size :])
        self._scratch = torch.empty_like(flat.vector[:size])
        self._buckets = []
        for start in range(0, flat.dimension, size):
            part = slice(start, start + size)
            buffers = self._buffer_snapshot[
                max(0, start - flat.parameter_size) : max(0, part.stop - flat.parameter_size)
            ]
            weights = flat.vector[part]
            self._buckets.append(_Bucket(weights, self._result[part], buffers, len(weights) - len(buffers)))

    def advance(self, following: PendingTransfer | None) -> None:
        """Apply the transfer in flight, if any, and start the following one.

        This goes bucket by bucket, so a link that is the bottleneck does not idle between two transfers.
        """
        current, self.in_flight = self.in_flight, following
        if current is not None:
            current.check()
        if following is not None and self._in_thread:  # gloo aborts the process if the sizes of a message differ
            self._queue.submit(following.check)
        for bucket in self._buckets:
            if current is not None:
                bucket.wait()
                bucket.apply(current)
            if following is not None:
                bucket.take_snapshot()
                bucket.wait = self._queue.submit(partial(bucket.mix, following, self._scratch))

    def wait(self) -> None:
        """Wait for the transfer in flight without applying it."""
        if self.in_flight is not None:
            self.in_flight.check()
            self._buckets[-1].wait()

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the transfer's result in host memory, or nothing without a transfer."""
        if self.in_flight is None:
            return {}
        self.wait()
        return {
            "overlap_transfer": {name: getattr(self.in_flight, name) for name in _STORED},
            "overlap_result": self._result.to("cpu", copy=True),
            "overlap_buffers": self._buffer_snapshot.to("cpu", copy=True),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Replace the transfer in flight by that of `state_dict`."""
        self.wait()
        self.in_flight = None
        if state:
            self.in_flight = PendingTransfer(**state["overlap_transfer"])
            self._result.copy_(state["overlap_result"])
            self._buffer_snapshot.copy_(state["overlap_buffers"])

    def close(self) -> None:
        """End the background work."""
        self._queue.close()
