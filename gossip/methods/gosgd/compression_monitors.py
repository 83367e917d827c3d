"""Watches for harm from compression: values out of `modulo`'s range, and rounding that outweighs the updates.

On a GPU, each result is read once it is ready, so the host never waits for one during a step.
"""

import math
from functools import partial

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.member import RangeRequest, WorkerId
from gosgd.gossip.communication.queue.completion_queue import CompletionQueue
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.compression.arrays import sample_rows
from gosgd.gossip.compression.base import RoundingCompressor
from gosgd.gossip.compression.modulo import Modulo
from gosgd.gossip.compression.range_monitor import RangeMonitor
from gosgd.gossip.compression.weight_codec import WeightCodec
from gosgd.gossip.methods.base import log

_WIDENING_FRACTION = 0.25
"""A worker asks for a wider range if more than this fraction of a message was out of range."""
_CLOSE_UPDATES = 4
"""Workers are close if their distance is below this multiple of the updates between two messages."""
_WARNING_DISTANCE = 0.7
"""Warn if the distance from the peers exceeds this fraction of the weights. Unrelated models have 1.4."""
_FIRST_CHECK_STEP = 16
_WARM_UP_GROWTH = 3
"""A linear warm-up makes the squared update of a run's second half at least 7 times that of its first half."""


class CompressionMonitor:
    """The events that a monitor observes. This base class ignores them."""

    def __init__(self, transport: Transport) -> None:
        self._rank = transport.me.rank
        self._reads = CompletionQueue(blocking=transport.clock.simulated)

    def weights_replaced(self, block: int) -> None:
        """Note that a block was initialized, loaded or copied from a peer."""

    def distances_unknown(self) -> None:
        """Note that the workers resume with different weights, but without the state of their compressors."""

    def before_write(self, block: int, receiver: WorkerId) -> None:
        """Note who gets the next message."""

    def before_merge(self, block: int) -> None:
        """Note that a message is about to change a block."""

    def after_merge(self, block: int, weight: float, is_exact: bool) -> None:
        """Note that a message has been merged with this mixing coefficient."""

    def end_step(self) -> None:
        self._reads.run_completed()

    def stats(self) -> dict[str, float | None]:
        return {}


class _Approach:
    """Compares the distance in a block's exact messages with the worker's updates, on a sample of the weights."""

    def __init__(self, parameters: Tensor) -> None:
        self._sample: Tensor = sample_rows(parameters)
        self._previous = self._sample.clone()
        self._updates = parameters.new_zeros((), dtype=torch.float32)
        self._messages = 0

    def _change(self) -> Tensor:
        change = torch.dist(self._sample.float(), self._previous.float())
        self._previous.copy_(self._sample)
        return change

    def before_merge(self) -> None:
        self._updates += self._change()
        self._messages += 1

    def is_close_after_merge(self, weight: float) -> Tensor:
        rounding = self._sample.float().square().sum().sqrt() * torch.finfo(self._sample.dtype).eps
        is_far = self._change() > weight * _CLOSE_UPDATES * (self._updates / self._messages + rounding)
        return ~is_far


class RangeRequester(CompressionMonitor):
    """Asks the peers for a wider range, or for exact blocks, if this worker cannot decode their messages.

    A worker that has drifted away cannot decode the very messages that would bring it back. Without these requests, it
    would only pull the others towards its own weights. Exact blocks are the last resort, because they fill a slow link.
    """

    def __init__(self, codec: WeightCodec, transport: Transport) -> None:
        super().__init__(transport)
        self._parameters = codec.parameters
        self._compressors = {block: each for block, each in codec.compressors.items() if isinstance(each, Modulo)}
        self._status = transport.status
        self._status_of = transport.status_of
        self._monitor = RangeMonitor(len(self._compressors), partial(log.warning, "worker %d: %s", self._rank))
        self._exact_blocks = 0
        self._has_warned_of_distance = False
        self._approaches: dict[int, _Approach] = {}  # the blocks that stay exact until the workers are close
        self._squared_sizes: dict[int, tuple[float, float]] = {}  # by block, of the distance and of the weights

    def weights_replaced(self, block: int) -> None:
        if block in self._compressors:
            self._compressors[block].reset(self._parameters[block])

    def distances_unknown(self) -> None:
        """Begin with exact blocks. Finding the range by trial would move mass without weights, and shift the mean."""
        for block in self._compressors:
            self._status.set_range_request(block, RangeRequest.EXACT)
            self._approaches[block] = _Approach(self._parameters[block])

    def before_write(self, block: int, receiver: WorkerId) -> None:
        if block in self._compressors:
            self._compressors[block].widening = 2 ** self._status_of(receiver).range_request(block)

    def before_merge(self, block: int) -> None:
        if block in self._approaches:
            self._approaches[block].before_merge()

    def after_merge(self, block: int, weight: float, is_exact: bool) -> None:
        if not is_exact:
            with_sizes = block not in self._squared_sizes and not self._has_warned_of_distance
            statistics = self._compressors[block].range_statistics(self._parameters[block], with_sizes)
            self._reads.read_later(statistics, partial(self._count, block))
        elif block in self._approaches:
            self._exact_blocks += 1
            self.weights_replaced(block)  # the distance that has just been removed needs no range
            self._reads.read_later(
                [self._approaches[block].is_close_after_merge(weight)], partial(self._end_approach, block)
            )
        elif self._status.wants_exact(block):
            self._exact_blocks += 1
            self._status.set_range_request(block, RangeRequest.QUADRUPLE)
            self._compressors[block].note_exact_copy()

    def _end_approach(self, block: int, is_close: bool) -> None:
        if is_close and block in self._approaches:
            del self._approaches[block]
            self._status.set_range_request(block, RangeRequest.QUADRUPLE)

    def _count(self, block: int, failed: int, failed_again: int, stuck: int, *sizes: float) -> None:
        groups = self._compressors[block].groups
        request = earlier_request = self._status.range_request(block)
        if failed_again >= groups / 2:
            self._warn_of_distance("it repeatedly failed to decode a block, and now asks for an exact copy")
        if failed_again >= groups / 2 or stuck:
            request = RangeRequest.EXACT
        elif failed > _WIDENING_FRACTION * groups:
            request = RangeRequest.QUADRUPLE if request else RangeRequest.DOUBLE
        elif request:
            request = RangeRequest(request - 1)
        if request != earlier_request:
            self._status.set_range_request(block, request)
        self._monitor.count(groups, int(failed))
        if sizes:
            self._compare_sizes(block, *sizes)

    def _compare_sizes(self, block: int, distance: float, weights: float) -> None:
        """Judge the whole model, because a single layer may have started at zero."""
        self._squared_sizes[block] = distance, weights
        if len(self._squared_sizes) == len(self._compressors):
            distance, weights = map(sum, zip(*self._squared_sizes.values(), strict=True))
            self._squared_sizes.clear()
            if distance > _WARNING_DISTANCE**2 * weights > 0:
                self._warn_of_distance("their distance was about as large as the weights")

    def _warn_of_distance(self, evidence: str) -> None:
        if not self._has_warned_of_distance:
            self._has_warned_of_distance = True
            log.warning(
                "worker %d: was too far from its peers for modulo: %s. The workers converge, but may miss their mean by"
                " about half their distance; if that matters, use compress: int8",
                self._rank,
                evidence,
            )

    def stats(self) -> dict[str, float | None]:
        self._reads.finish()
        return self._monitor.stats() | {"exact_blocks": self._exact_blocks}


class RoundingMonitor(CompressionMonitor):
    """Warns if the rounding errors that a worker has merged are larger than the sum of its own updates.

    It follows a sample of each block, and compares the two whenever the number of steps has doubled.
    """

    def __init__(self, codec: WeightCodec, compressor: RoundingCompressor, transport: Transport) -> None:
        super().__init__(transport)
        self._name = codec.compression.name
        self._compressor = compressor
        self._samples = [sample_rows(parameters) for parameters in codec.parameters]
        dtype = torch.promote_types(self._samples[0].dtype, torch.float32)
        # What the sampled weights would be with all merges, but without this worker's updates.
        self._origins = [sample.to(dtype, copy=True) for sample in self._samples]
        self._squared_weights = [0.0] * len(self._samples)
        self._earlier_updates: Tensor | None = None
        self._steps = 0
        self._next_check: float = _FIRST_CHECK_STEP // 2

    def weights_replaced(self, block: int) -> None:
        self._origins[block].copy_(self._samples[block])
        self._squared_weights[block] = 0.0

    def before_merge(self, block: int) -> None:
        self._origins[block].sub_(self._samples[block])

    def after_merge(self, block: int, weight: float, is_exact: bool) -> None:
        self._origins[block].add_(self._samples[block])
        if not is_exact:
            self._squared_weights[block] += weight**2

    def end_step(self) -> None:
        super().end_step()
        self._steps += 1
        if self._steps < self._next_check:
            return
        self._next_check *= 2
        updates = torch.cat(self._samples) - torch.cat(self._origins)
        earlier, self._earlier_updates = self._earlier_updates, updates
        if earlier is not None:
            blocks = zip(self._samples, self._squared_weights, strict=True)
            errors = torch.stack([self._compressor.squared_error(sample) * factor for sample, factor in blocks])
            squares = [part.square().sum() for part in (updates, earlier, updates - earlier)]
            self._reads.read_later([errors.sum(), *squares], self._compare)

    def _compare(self, error: float, update: float, first_half: float, second_half: float) -> None:
        if error > update and second_half <= _WARM_UP_GROWTH * first_half:
            self._next_check = math.inf
            numel = sum(sample.numel() for sample in self._samples)
            log.warning(
                "worker %d: the rounding of %s messages outweighs the updates (%.1e against %.1e per weight, in %d"
                " steps); use compress: modulo, whose error shrinks with the updates",
                self._rank,
                self._name,
                math.sqrt(error / numel),
                math.sqrt(update / numel),
                self._steps,
            )


def create_monitor(codec: WeightCodec | None, transport: Transport) -> CompressionMonitor:
    if codec is not None and codec.compression.sizer.has_range:
        return RangeRequester(codec, transport)
    if codec is not None and isinstance(codec.compression.sizer, RoundingCompressor):
        return RoundingMonitor(codec, codec.compression.sizer, transport)
    return CompressionMonitor(transport)
