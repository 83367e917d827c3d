"""Copies weights into messages, and merges messages into weights."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property, partial

import torch
from torch import Event, Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.communication.queue.copy_backends import CopyBackend, backend_for, piece_size
from gosgd.gossip.communication.queue.device_timer import DeviceTimer, Operation
from gosgd.gossip.communication.queue.int8_rounding import Int8Rounding
from gosgd.gossip.weights.consensus_error import OnlineEstimate
from gosgd.gossip.weights.divergence import Magnitude, has_fast_dot
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.int8_format import Int8Layout
from gosgd.gossip.weights.optimizer_hooks import before_step
from gosgd.utils.compile_with_fallback import PAYS_OFF, CompiledWithFallback

_OBSERVATION_STEPS = 10
"""Steps between two measurements of the distance to a message, which cost as much as the merge in a small model."""
_SMALL = 1 << 22
"""Below this many weights, the call of a compiled copy takes longer than a second pass over them."""
_ROW = 1024
"""Elements that the fused copy reads twice, the second time from the first cache."""
_LARGEST = torch.finfo(torch.float16).max


def _copy_and_square(weights: Tensor, slot: Tensor) -> Tensor:
    """Copy weights, and return the sum of their squares."""
    slot.copy_(weights)
    return torch.dot(weights.flatten(), weights.flatten())


def _fused_copy_and_square(weights: Tensor, slot: Tensor) -> Tensor:
    """Copy weights [rows, _ROW] and return the sum of the squares in each row; in one pass, if it is compiled."""
    torch._check(weights.shape[1] == _ROW)  # type: ignore[no-untyped-call]
    squares = weights.square().sum(1, keepdim=True)
    # The compiler fuses the two loops only if the copy depends on the sum. No message with a NaN is sent.
    slot.copy_(torch.where(squares.isnan(), squares, weights))
    return squares


class WeightCopier:
    """Writes the weights into slots and merges slots into the weights.

    Args:
        seed: of the sample that the consensus error is estimated from.
        backend: of the device of the weights; found automatically by default.
        parts: the elements of every block of the weights; one block by default.
        worker: identifies this worker, so that its rounding is independent of that of the others.
        compile_after: see `CompiledWithFallback`.

    Attributes:
        timer: measures writes and merges, if it is set.
        can_measure: whether `write_and_measure` is available, as it is on a CPU.
    """

    def __init__(
        self,
        flat: FlatParameters,
        seed: int,
        backend: CopyBackend | None = None,
        parts: Sequence[slice] = (slice(0, None),),
        worker: tuple[int, ...] = (),
        compile_after: int = PAYS_OFF,
    ) -> None:
        self._blocks = [flat.vector[part] for part in parts]
        self._parameters = [min(max(0, flat.parameter_size - part.start), len(flat.vector[part])) for part in parts]
        self.backend = backend_for(flat.vector) if backend is None else backend
        self.timer: DeviceTimer | None = None
        elements = range(len(flat.vector))
        self._layouts = [Int8Layout.of(elements[part], flat.parameter_size, flat.vector.dtype) for part in parts]
        self._rounding = Int8Rounding(self._blocks[0], repr(("rounding", seed, *worker)), compile_after)
        self._copy_rows = CompiledWithFallback(_fused_copy_and_square, _copy_and_square, _SMALL, compile_after)
        self.can_measure = has_fast_dot(flat.vector) and not self.backend.asynchronous
        self._overlaps = False
        self._copying: set[int] = set()
        self._estimates = [OnlineEstimate(seed=seed) for _ in parts]
        self._observe_at = [0] * len(parts)
        self._staleness_sum = self._staleness_max = self._merged = 0

    def overlap(self, optimizer: Optimizer) -> RemovableHandle:
        """Let copies continue until the optimizer changes the weights; returns the handle of its hook."""
        self._overlaps = True
        return before_step(optimizer, lambda *_: self._protect_snapshots())

    def _protect_snapshots(self) -> None:
        """Let all later work wait until the snapshots are complete."""
        self.backend.protect_snapshot()
        self._copying.clear()

    def write(self, slot: Tensor, block: int = 0) -> Event | None:
        """Copy a block of the weights into a slot; returns the event after the copy, None if it is complete."""
        if self.timer is None:
            return self._write(slot, block)
        return self.timer.run(Operation.WRITE, partial(self._write, slot, block))

    def _write(self, slot: Tensor, block: int) -> Event | None:
        if slot.dtype == torch.int8:
            return self.backend.compute_into(slot, partial(self._round, block))
        weights = self._blocks[block]
        event = self.backend.snapshot(slot[: len(weights)], weights, self._parameters[block])
        self._copying.add(block)
        if not self._overlaps:
            self._protect_snapshots()
        return event

    def write_and_measure(self, slot: Tensor, block: int = 0) -> Magnitude:
        """Copy a block into a slot, and return the magnitude of its parameters without reading them a second time."""
        weights, parameters = self._blocks[block], self._parameters[block]
        if slot.dtype == torch.int8:
            self._round(block, slot)
            layout = self._layouts[block]
            head, tail = weights[: min(layout.head, parameters)], weights[len(weights) - layout.tail : parameters]
            squares = (
                self._rounding.least_sum_of_squares(layout.split_message(slot).scales) + head.dot(head) + tail.dot(tail)
            )
        else:
            end = parameters - parameters % _ROW
            rest = weights[end:parameters]
            squares = self._copy_rows(weights[:end].view(-1, _ROW), slot[:end].view(-1, _ROW)).sum() + rest.dot(rest)
            slot[end : len(weights)].copy_(weights[end:])
        return Magnitude(weights[:parameters], None, squares)

    def _round(self, block: int, slot: Tensor) -> None:
        layout = self._layouts[block]
        head, groups, tail = layout.split_block(self._blocks[block])
        message = layout.split_message(slot)
        self._rounding.round(groups, message.values, message.scales)
        message.head.copy_(head)
        message.tail.copy_(tail)

    def merge(self, slot: Tensor, weight: float, steps: int, block: int = 0, overwrite: bool = False) -> Event | None:
        """w <- (1 - weight) w + weight slot.

        Args:
            slot: with a block of the weights.
            weight: in (0, 1].
            steps: local steps that the weights have made.
            overwrite: w <- slot instead, for a caller that has copied w and merges by itself.

        Returns:
            The event after the merge; None if it is complete.
        """
        if block in self._copying:  # snapshots of other blocks may go on
            self._protect_snapshots()
        if self.timer is None:
            return self._merge(slot, weight, steps, block, overwrite)
        return self.timer.run(Operation.MERGE, partial(self._merge, slot, weight, steps, block, overwrite))

    def _merge(self, slot: Tensor, weight: float, steps: int, block: int, overwrite: bool) -> Event | None:
        observe = weight != 1.0 and steps >= self._observe_at[block]
        if observe:
            self._observe_at[block] = steps + _OBSERVATION_STEPS
        if overwrite:
            weight = 1.0
        message = self.backend.fetch(slot)
        if message.dtype == torch.int8:
            self._merge_int8(message, weight, block, observe)
        else:
            self._merge_floats(message, weight, block, observe)
        return self.backend.record()

    def _merge_int8(self, slot: Tensor, weight: float, block: int, observe: bool) -> None:
        layout = self._layouts[block]
        head, groups, tail = layout.split_block(self._blocks[block])
        message = layout.split_message(slot)
        if observe:
            self._estimates[block].observe(groups.flatten(), message.values.flatten(), message.scales)
        self._rounding.merge(groups, message.values, message.scales, weight)
        head.lerp_(message.head, weight)
        tail.lerp_(message.tail, weight)

    def _merge_floats(self, slot: Tensor, weight: float, block: int, observe: bool) -> None:
        vector, parameters = self._blocks[block], self._parameters[block]
        theirs = slot[: len(vector)]
        if observe:
            self._estimates[block].observe(vector[:parameters], theirs[:parameters])
        if theirs.dtype == vector.dtype:
            _move(vector, theirs, weight)
            return
        for mine, rounded in self._pieces(vector[:parameters], theirs[:parameters]):
            _move(mine, self._widened(rounded), weight)
        for mine, rounded in self._pieces(vector[parameters:], theirs[parameters:]):
            # Buffers that are equal on all workers must not be changed by the rounding of messages.
            same = (mine.to(rounded.dtype) == rounded) & rounded.isfinite()
            _move(mine, torch.where(same, mine, self._widened(rounded)), weight)

    @cached_property
    def _scratch(self) -> Tensor:
        return self._blocks[0].new_empty(piece_size(self._blocks[0]))

    def _pieces(self, vector: Tensor, theirs: Tensor) -> Iterable[tuple[Tensor, Tensor]]:
        """Both vectors, in pieces that fit into the scratch memory."""
        size = len(self._scratch)
        return zip(torch.split(vector, size), torch.split(theirs, size), strict=True) if len(vector) else ()

    def _widened(self, piece: Tensor) -> Tensor:
        """A piece of a 16-bit message in the precision of the weights; valid until the next call.

        Numbers above the range of float16, such as variances of batch normalization, arrive as infinities, which no
        average would remove. They are replaced by the largest number of float16.
        """
        wide = self._scratch[: piece.shape[0]].copy_(piece)
        return wide.clamp_(-_LARGEST, _LARGEST) if piece.dtype == torch.float16 else wide

    def consensus_error(self, workers: int) -> float | None:
        """Estimate of the consensus error of M workers; None before there is one for every block."""
        errors = [estimate.error(workers) for estimate in self._estimates]
        return None if None in errors else sum(error for error in errors if error is not None)

    def message_distance(self) -> float | None:
        """Moving average of the squared distance between a message and the weights that it was merged into."""
        error_of_pair = self.consensus_error(2)
        return None if error_of_pair is None else 2 * error_of_pair

    def record_staleness(self, steps: int) -> None:
        """Record that a message was merged `steps` after it was sent."""
        self._staleness_sum += max(0, steps)
        self._staleness_max = max(self._staleness_max, steps)
        self._merged += 1

    def staleness(self) -> tuple[float | None, int | None]:
        """Mean and largest number of steps between a message and its merge, since the last call."""
        found = (self._staleness_sum / self._merged, self._staleness_max) if self._merged else (None, None)
        self._staleness_sum = self._staleness_max = self._merged = 0
        return found


def _move(mine: Tensor, theirs: Tensor, weight: float) -> None:
    """mine <- (1 - weight) mine + weight theirs. With a weight of 1, `mine` need not be finite."""
    if weight == 1.0:
        mine.copy_(theirs)
    else:
        mine.lerp_(theirs, weight)
