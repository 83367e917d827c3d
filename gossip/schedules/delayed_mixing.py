"""Mixes a snapshot s of the weights in the background, and applies the result after further local steps.

    w <- K s + a (w - s)

K is the mixing matrix. The factor a is 1, except in push-sum, where it is the ratio of old to new push-sum weight.

Module buffers are also clamped between w and K s. In a running statistic, the influence of s decays during the local
steps, so the full correction would overshoot, and could make a variance negative.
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

_TARGET_NUM_BUCKETS = 16
_BUCKET_NUMEL_LIMITS = 2**16, 2**26
"""Minimum and maximum elements per bucket. Large models get large buckets to limit the number of kernel launches."""


def bucket_size(dimension: int) -> int:
    """Return the number of elements that are mixed at a time."""
    min_numel, max_numel = _BUCKET_NUMEL_LIMITS
    return min(dimension, max_numel, max(min_numel, -(-dimension // _TARGET_NUM_BUCKETS)))


def extra_model_copies(dimension: int) -> float:
    """Return the extra memory as a multiple of the model size: one snapshot plus three bucket-sized scratch buffers."""
    return 1 + 3 * bucket_size(dimension) / dimension


@dataclass
class PendingTransfer:
    """A background weight exchange whose result has not been applied to the model yet."""

    due: int  # the step at which the result is applied
    mix: Callable[[Tensor], object] = lambda bucket: None  # collective that mixes a bucket in place; no-op by default
    check: Callable[[], None] = lambda: None  # raises if the workers' mixing matrices differ; no-op by default
    mass_ratio: float = 1.0  # this worker's push-sum weight before the exchange, divided by its weight afterwards
    masses: list[float] = field(default_factory=list)  # push-sum weights of all workers after the exchange
    simulated_ends: list[float] = field(default_factory=list)  # simulated completion time of each worker's transfer


_CHECKPOINTED_FIELDS = ("due", "mass_ratio", "masses", "simulated_ends")


@dataclass
class _Bucket:
    """A slice of the weights and its work buffers. Elements beyond `parameter_size` belong to module buffers."""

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
        """Average `result` with the neighbours. For parameters, keep only the change, which `apply` adds later."""
        parameters = self.result[: self.parameter_size]
        snapshot = scratch[: self.parameter_size].copy_(parameters)
        transfer.mix(self.result)
        parameters.sub_(snapshot, alpha=transfer.mass_ratio)

    def apply(self, transfer: PendingTransfer) -> None:
        parameters, buffers = self.weights.tensor_split([self.parameter_size])
        correction, mixed_buffers = self.result.tensor_split([self.parameter_size])
        torch.add(correction, parameters, alpha=transfer.mass_ratio, out=parameters)
        if len(buffers):
            new_buffers = buffers + (mixed_buffers - self.buffer_snapshot)
            torch.clamp(
                new_buffers, torch.minimum(buffers, mixed_buffers), torch.maximum(buffers, mixed_buffers), out=buffers
            )


class DelayedMixing:
    """Overlaps weight mixing with training, with at most one transfer in flight."""

    def __init__(self, flat: FlatParameters, in_thread: bool) -> None:
        self.in_flight: PendingTransfer | None = None
        self._uses_thread = in_thread
        self._queue = BackgroundQueue(flat.vector.device, in_thread)
        # Allocate once: two streams use these tensors, and the caching allocator could reuse freed memory too early.
        bucket_numel = bucket_size(flat.dimension)
        self._mix_result = torch.zeros_like(flat.vector)
        self._buffer_snapshot = torch.zeros_like(flat.vector[flat.parameter_size :])
        self._scratch = torch.empty_like(flat.vector[:bucket_numel])
        self._buckets = []
        for start in range(0, flat.dimension, bucket_numel):
            bucket_slice = slice(start, start + bucket_numel)
            buffers = self._buffer_snapshot[
                max(0, start - flat.parameter_size) : max(0, bucket_slice.stop - flat.parameter_size)
            ]
            weights = flat.vector[bucket_slice]
            self._buckets.append(_Bucket(weights, self._mix_result[bucket_slice], buffers, len(weights) - len(buffers)))

    def advance(self, next_transfer: PendingTransfer | None) -> None:
        """Apply the result of the running background exchange to the weights, and start `next_transfer`, if any.

        The two are pipelined bucket by bucket, so that a bottleneck link does not idle between transfers.
        """
        current_transfer, self.in_flight = self.in_flight, next_transfer
        if current_transfer is not None:
            current_transfer.check()
        if next_transfer is not None and self._uses_thread:  # compare matrices first: gloo aborts on mismatched sends
            self._queue.submit(next_transfer.check)
        for bucket in self._buckets:
            if current_transfer is not None:
                bucket.wait()
                bucket.apply(current_transfer)
            if next_transfer is not None:
                bucket.take_snapshot()
                bucket.wait = self._queue.submit(partial(bucket.mix, next_transfer, self._scratch))

    def wait(self) -> None:
        """Wait for the transfer in flight without applying it."""
        if self.in_flight is not None:
            self.in_flight.check()
            self._buckets[-1].wait()

    def state_dict(self) -> dict[str, Any]:
        """Return a CPU copy of the in-flight transfer's result, or an empty dict if there is no transfer."""
        if self.in_flight is None:
            return {}
        self.wait()
        return {
            "overlap_transfer": {name: getattr(self.in_flight, name) for name in _CHECKPOINTED_FIELDS},
            "overlap_result": self._mix_result.to("cpu", copy=True),
            "overlap_buffers": self._buffer_snapshot.to("cpu", copy=True),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the in-flight transfer saved by `state_dict`."""
        self.wait()
        self.in_flight = None
        if state:
            self.in_flight = PendingTransfer(**state["overlap_transfer"])
            self._mix_result.copy_(state["overlap_result"])
            self._buffer_snapshot.copy_(state["overlap_buffers"])

    def close(self) -> None:
        self._queue.close()
