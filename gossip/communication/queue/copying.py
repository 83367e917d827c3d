"""Copies the model's weights into outgoing messages, and averages received weights into the model."""

from collections.abc import Sequence
from functools import partial

from torch import Event, Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.communication.queue.copy_backends import CopyBackend, backend_for
from gosgd.gossip.communication.queue.device_timer import DeviceTimer, Operation
from gosgd.gossip.compression.base import Workspace
from gosgd.gossip.compression.weight_codec import WeightCodec
from gosgd.gossip.compression.wire_format import COMPRESSED, WireFormat
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.divergence import AsyncRms, event_recorder, has_fast_dot
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.optimizer_hooks import is_capturing, run_eagerly
from gosgd.gossip.weights.optimizer_state import has_cuda_graph
from gosgd.gossip.weights.vector_copies import copy_and_measure, lerp_or_copy

_ESTIMATE_INTERVAL_STEPS = 10
"""Steps between estimates of how far the workers' weights differ. An estimate doubles a small model's merge time."""


class WeightCopier:
    """Copies the model's weights into message buffers (slots), and averages received messages into the model.

    Args:
        seed: seeds stochastic quantization and the sampling of weights to estimate the distance between workers.
        backend: defaults to the copy backend for the weights' device.
        parts: slices of the flat weights (blocks) that are sent as separate messages. Defaults to a single block.
        worker: worker id that is mixed into the seed, so that quantization noise is independent across workers.
        wire_format: the layout of compressed messages, if there are any.

    Attributes:
        codec: writes and merges compressed messages.
        timer: if set, times the writes and merges.
        magnitudes: by block, the RMS of the parameters in its last message (a lower bound for int8 on a CPU). It is
            known once that message is complete.
    """

    def __init__(
        self,
        flat: FlatParameters,
        seed: int,
        backend: CopyBackend | None = None,
        parts: Sequence[slice] = (slice(0, None),),
        worker: tuple[int, ...] = (),
        wire_format: WireFormat | None = None,
    ) -> None:
        self._blocks = [flat.vector[span] for span in parts]
        self._parameter_blocks = [flat.vector[: flat.parameter_size][span] for span in parts]
        self._parameters = [len(parameters) for parameters in self._parameter_blocks]
        self.backend = backend_for(flat.vector) if backend is None else backend
        self.timer: DeviceTimer | None = None
        workspace = Workspace(self._blocks[0], repr(("rounding", seed, *worker)))
        self.codec = None if wire_format is None else WeightCodec(wire_format, self._blocks, workspace)
        self.magnitudes: dict[int, AsyncRms] = {}
        self._record_event = event_recorder(flat.vector) if self.backend.asynchronous else None
        self._waits_in_optimizer = False
        self._has_other_writers = False
        self._blocks_being_copied: set[int] = set()
        self._error_estimates = [ConsensusErrorEstimator(seed=seed) for _ in parts]
        self._next_estimate_step = [0] * len(parts)
        self._staleness_sum = self._staleness_max = self._merge_count = 0

    def overlap(self, optimizer: Optimizer) -> RemovableHandle:
        """Let weight copies overlap with computation until the next optimizer step. Returns the hook's handle."""
        self._waits_in_optimizer = not self._has_other_writers
        if self.backend.asynchronous and has_cuda_graph():
            self.expect_other_writers()
        return optimizer.register_step_pre_hook(run_eagerly(self._before_update))

    def expect_other_writers(self) -> None:
        """Stop relying on the optimizer's hook, which neither a replayed CUDA graph nor other code would call."""
        self._waits_in_optimizer, self._has_other_writers = False, True

    def _before_update(self, *_: object) -> None:
        if is_capturing():  # which has begun with a synchronization, so no copy is pending
            self.expect_other_writers()
        else:
            self.wait_for_weight_copies()

    def wait_for_weight_copies(self) -> None:
        """Make later GPU work wait for all pending weight copies."""
        self.backend.protect_snapshot()
        self._blocks_being_copied.clear()

    def write(self, slot: Tensor, block: int = 0) -> Event | None:
        """Copy a block of weights into the message buffer `slot`. Returns the GPU event, or None if already done."""
        if self.timer is None:
            return self._write(slot, block)
        return self.timer.run(Operation.WRITE, partial(self._write, slot, block))

    def _write(self, slot: Tensor, block: int) -> Event | None:
        weights, parameters, count = self._blocks[block], self._parameter_blocks[block], self._parameters[block]
        if self.codec is not None and slot.dtype == COMPRESSED:
            return self.backend.compute_into(slot, partial(self._compress, block))
        if has_fast_dot(weights) and not self.backend.asynchronous:
            self.magnitudes[block] = AsyncRms(parameters, None, copy_and_measure(parameters, slot[:count]))
            if count < len(weights):
                slot[count : len(weights)].copy_(weights[count:])
            return None
        # Enqueue the measurement before the copy, so that the copy's GPU event signals that both are done.
        self.magnitudes[block] = AsyncRms(parameters, self._record_event)
        if not self._waits_in_optimizer:
            return self.backend.copy_now(slot[: len(weights)], weights)
        self._blocks_being_copied.add(block)
        return self.backend.snapshot(slot[: len(weights)], weights, count)

    def _compress(self, block: int, message: Tensor) -> None:
        assert self.codec is not None
        squares = self.codec.write(block, message)
        self.magnitudes[block] = AsyncRms(self._parameter_blocks[block], self._record_event, squares)

    def merge(self, slot: Tensor, weight: float, steps: int, block: int = 0, overwrite: bool = False) -> Event | None:
        """Average the received weights in `slot` into the local weights w: w <- (1 - weight) * w + weight * slot.

        Args:
            weight: mixing coefficient in (0, 1].
            steps: the current local step.
            overwrite: replace w with the message instead, for callers that saved w and do their own merge.

        Returns:
            The completion event, or None if the merge has already completed.
        """
        if block in self._blocks_being_copied:  # pending copies of other blocks do not conflict with this merge
            self.wait_for_weight_copies()
        if self.timer is None:
            return self._merge(slot, weight, steps, block, overwrite)
        return self.timer.run(Operation.MERGE, partial(self._merge, slot, weight, steps, block, overwrite))

    def merge_later(self, slot: Tensor, weight: float, steps: int, block: int) -> bool:
        """Leave a merge to the codec's `finish_merges`, if that is faster. Otherwise, do nothing and return False."""
        if self.codec is None or slot.dtype != COMPRESSED or not self.codec.can_merge_later(block):
            return False
        self.codec.merge_later(block, slot, weight, self._due_estimator(weight, steps, block))
        return True

    def _due_estimator(self, weight: float, steps: int, block: int) -> ConsensusErrorEstimator | None:
        if weight == 1.0 or steps < self._next_estimate_step[block]:
            return None
        self._next_estimate_step[block] = steps + _ESTIMATE_INTERVAL_STEPS
        return self._error_estimates[block]

    def _merge(self, slot: Tensor, weight: float, steps: int, block: int, overwrite: bool) -> Event | None:
        distances = self._due_estimator(weight, steps, block)
        if overwrite:
            weight = 1.0
        message = self.backend.fetch(slot)
        weights, param_count = self._blocks[block], self._parameters[block]
        if self.codec is not None and message.dtype == COMPRESSED:
            self.codec.merge(block, message, weight, distances)
        else:
            if distances is not None:
                distances.observe(weights[:param_count], message[:param_count])
            lerp_or_copy(weights, message[: len(weights)], weight)
        return self.backend.record()

    def message_distance(self) -> float | None:
        """Moving average of the squared distance between a message and the weights that it was merged into."""
        errors = [estimate.error(2) for estimate in self._error_estimates]
        return None if None in errors else 2 * sum(error for error in errors if error is not None)

    def record_staleness(self, steps: int) -> None:
        """Record that a message was merged `steps` after it was sent."""
        self._staleness_sum += max(0, steps)
        self._staleness_max = max(self._staleness_max, steps)
        self._merge_count += 1

    def staleness(self) -> tuple[float | None, int | None]:
        """Return the mean and maximum message staleness in steps since the last call, and reset the statistics."""
        stats = (self._staleness_sum / self._merge_count, self._staleness_max) if self._merge_count else (None, None)
        self._staleness_sum = self._staleness_max = self._merge_count = 0
        return stats
