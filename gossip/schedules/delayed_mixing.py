"""Mixes a snapshot s of the weights in the background, and applies the result after further local steps.

    w <- K s + a (w - s)

K is the mixing matrix. The factor a is 1, except in push-sum, where it is the ratio of old to new push-sum weight.

Module buffers are also clamped between w and K s. In a running statistic, the influence of s decays during the local
steps, so the full correction would overshoot, and could make a variance negative.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.runtime.devices.background_queue import BackgroundQueue
from gosgd.gossip.runtime.devices.transfer_pipeline import bucket_size, scratch_copies
from gosgd.gossip.schedules.block_mixing import BlockMixing, PendingTransfer
from gosgd.gossip.weights.flat_parameters import FlatParameters


def extra_model_copies(dimension: int, blocks: int = 1) -> float:
    """Return the extra memory as a multiple of the model size: one snapshot plus the pipeline's scratch buffers."""
    return 1 + scratch_copies(dimension, blocks)


def apply_to_buffers(buffers: Tensor, snapshot: Tensor, mixed: Tensor) -> None:
    corrected = buffers + (mixed - snapshot)
    torch.clamp(corrected, torch.minimum(buffers, mixed), torch.maximum(buffers, mixed), out=buffers)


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

    def store(self, mass_ratio: float, start: int, mixed: Tensor) -> None:
        """Replace a chunk of the snapshot by its result. For parameters, keep only the change, which `apply` adds."""
        chunk = self.result[start : start + len(mixed)]
        num_parameters = max(0, self.parameter_size - start)
        if num_parameters < len(chunk):
            chunk[num_parameters:] = mixed[num_parameters:]
            chunk, mixed = chunk[:num_parameters], mixed[:num_parameters]
        torch.sub(mixed, chunk, alpha=mass_ratio, out=chunk)

    def apply(self, transfer: PendingTransfer) -> None:
        parameters, buffers = self.weights.tensor_split([self.parameter_size])
        correction, mixed_buffers = self.result.tensor_split([self.parameter_size])
        torch.add(correction, parameters, alpha=transfer.mass_ratio, out=parameters)
        if len(buffers):
            apply_to_buffers(buffers, self.buffer_snapshot, mixed_buffers)


class DelayedMixing(BlockMixing):
    """Overlaps weight mixing with training, with at most one transfer in flight per block.

    Args:
        blocks: the result of `blocks_by_lead`. By default, the weights are one block.
        pipelined: whether several buckets may be in flight.
    """

    def __init__(
        self, flat: FlatParameters, in_thread: bool, blocks: Mapping[int, slice] | None = None, pipelined: bool = True
    ) -> None:
        super().__init__()
        self._flat = flat
        self._uses_thread = in_thread
        self._queue = BackgroundQueue(flat.vector.device, in_thread, pipelined)
        # Allocate once: two streams use these tensors, and the caching allocator could reuse freed memory too early.
        self._mix_result = torch.zeros_like(flat.vector)
        self._buffer_snapshot = torch.zeros_like(flat.vector[flat.parameter_size :])
        self._blocks = blocks or {0: slice(0, flat.dimension)}
        self._buckets = {lead: self._split_block(flat, block) for lead, block in self._blocks.items()}

    def _split_block(self, flat: FlatParameters, block: slice) -> list[_Bucket]:
        bucket_numel = bucket_size(flat.dimension)
        buckets = []
        for start in range(block.start, block.stop, bucket_numel):
            bucket_slice = slice(start, min(start + bucket_numel, block.stop))
            buffers = self._buffer_snapshot[
                max(0, start - flat.parameter_size) : max(0, bucket_slice.stop - flat.parameter_size)
            ]
            weights = flat.vector[bucket_slice]
            buckets.append(_Bucket(weights, self._mix_result[bucket_slice], buffers, len(weights) - len(buffers)))
        return buckets

    def advance(self, next_transfer: PendingTransfer | None, lead: int = 0) -> None:
        """Apply the result of a block's background exchange to the weights, and start `next_transfer`, if any.

        The two are pipelined bucket by bucket, so that a bottleneck link does not idle between transfers.
        """
        current_transfer = self.in_flight.pop(lead, None)
        if current_transfer is not None and current_transfer.check is not None:
            current_transfer.check()
        if next_transfer is not None:
            self.in_flight[lead] = next_transfer
            if self._uses_thread and next_transfer.check is not None:
                self._queue.submit(next_transfer.check)  # compare matrices first: gloo aborts on mismatched sends
        for bucket in self._buckets[lead]:
            if current_transfer is not None:
                bucket.wait()
                bucket.apply(current_transfer)
            if next_transfer is not None:
                assert next_transfer.mix is not None
                bucket.take_snapshot()
                for chunk in next_transfer.mix(bucket.result, partial(bucket.store, next_transfer.mass_ratio)):
                    bucket.wait = self._queue.transfer(chunk)
        self._queue.flush()
        if current_transfer is not None:
            self._flat.write_back(self._blocks[lead])

    def start(self, transfer: PendingTransfer) -> None:
        transfer.report()  # `advance` has already sent the buckets

    def wait(self) -> None:
        """Wait for the transfers in flight without applying them."""
        for lead, transfer in self.in_flight.items():
            if transfer.check is not None:
                transfer.check()
            self._buckets[lead][-1].wait()

    def cancel(self, spans: Sequence[slice]) -> None:
        """Make the transfers in flight leave the current values of these tensors unchanged."""
        self.wait()
        weights, offset = self._flat.vector, self._flat.parameter_size
        for span in spans:
            if span.start >= offset:
                self._mix_result[span] = self._buffer_snapshot[span.start - offset : span.stop - offset]
                continue
            for lead, transfer in self.in_flight.items():
                part = slice(max(span.start, self._blocks[lead].start), min(span.stop, self._blocks[lead].stop))
                torch.mul(weights[part], 1 - transfer.mass_ratio, out=self._mix_result[part])

    def state_dict(self) -> dict[str, Any]:
        """Return a CPU copy of the results of the transfers in flight, or an empty dict if there are none."""
        if not self.in_flight:
            return {}
        self.wait()
        return {
            "overlap_transfer": [transfer.state_dict() for transfer in self.in_flight.values()],
            "overlap_result": self._mix_result.to("cpu", copy=True),
            "overlap_buffers": self._buffer_snapshot.to("cpu", copy=True),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the in-flight transfers saved by `state_dict`."""
        self.wait()
        self.in_flight = {}
        if state:
            saved = state["overlap_transfer"]
            for fields in [saved] if isinstance(saved, dict) else saved:  # a checkpoint may hold a bare transfer
                transfer = PendingTransfer(**fields)
                self.in_flight[transfer.lead] = transfer
            self._mix_result.copy_(state["overlap_result"])
            self._buffer_snapshot.copy_(state["overlap_buffers"])

    def close(self) -> None:
        self._queue.close()
