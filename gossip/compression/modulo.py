"""Modulo quantization: the sender transmits the low bits of each weight, and the receiver knows the high bits.

Lu and De Sa 2020, Moniqua; Davies et al. 2021, lattice quantization. For a group of weights w with the period P, random
signs s, a uniform dither u and the Hadamard matrix H:

    phases(w) = H (s w / P + u) mod 1
    code      = floor(2^bits phases(w))
    w' - w    = P s H ((code' + 1/2) / 2^bits - phases(w), wrapped to [-1/2, 1/2]) / group size

H makes the differences within a group Gaussian, so one period suits them all. Because its entries are integers, the
whole periods are removed before the matmul, and TF32 is precise enough.

The sender chooses P from how far the group has moved since its last message, and from the distances in the messages
that it has received. If P is too short, the differences decode to uniform noise. The receiver detects that, keeps its
own values for this group, and uses a longer period itself. No operation synchronizes the device.
"""

import math
import random
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gosgd.gossip.compression.arrays import (
    Array,
    as_array,
    as_tensor,
    astype,
    fill,
    join,
    namespace,
    sample_rows,
    sum_by_index,
    sum_of_squares,
)
from gosgd.gossip.compression.base import InPlaceCompressor, Placement, Tensors, TensorSpec, Workspace
from gosgd.gossip.compression.modulo_arithmetic import (
    COLUMNS,
    GROUP_SIZE,
    OUT_OF_RANGE_SPREAD,
    ROWS,
    SEEDS,
    SKETCH_SIZE,
    Tables,
    encode_groups,
    merge_groups,
    sketch_groups,
)
from gosgd.gossip.compression.padded_groups import group_counts, split_into_chunks
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator

_RANGES = {2: 4.2, 3: 5.5, 4: 7.5}
"""The largest difference that each bit width can decode, in multiples of the expected RMS distance."""
_TWO_BIT_STEP_SIZE = 0.6
"""With full steps, the rounding would add nearly as much distance as the mixing removes."""
DISTANCE_DECAY = 0.6
"""The expected distance rises at once, and falls by at most this factor per message."""
IDLE_MOVEMENT, IDLE_MARGIN = 0.25, 1.5
"""A group that moves less than this fraction of its distance gets this multiple of the movement of active groups."""
JUMP, JUMP_MARGIN = 4, 1.5
"""A group that moves more than this multiple of its distance may get this additional margin."""
PERIOD_SHIFT, PERIOD_BIAS = 21, 4 * (127 - 40)
"""A period is sent as one byte: a float32 from 2^-40 to 2^24, truncated to two mantissa bits."""
MIN_PERIOD, MAX_PERIOD = 2.0**-40, 1.75 * 2**23
FAILURE_SCORE = 4
"""A group's score rises by this when it is out of range, and otherwise falls by 1. Consecutive failures would not do,
because a single distant weight is detected in only about half of the messages."""
REPEATED_SCORE, STUCK_SCORE = 3 * FAILURE_SCORE, 30 * FAILURE_SCORE
"""Above these scores, a group has failed repeatedly, and is stuck out of range."""
CPU_CHUNK_GROUPS = 1 << 10
"""Groups that a CPU processes at a time. Fewer need more calls, and more do not fit in the cache."""


class Modulo(InPlaceCompressor):
    """Sends `bits` bits per weight, and one byte for 128 weights. The error is relative to the workers' distance."""

    memory_passes = 4
    block_scale = 2
    has_range = True

    def __init__(self, bits: int = 2) -> None:
        if type(bits) is not int or bits not in _RANGES:
            raise ValueError(f"got bits={bits!r}, expected 2, 3 or 4")
        self.bits = bits
        self.step_size = _TWO_BIT_STEP_SIZE if bits == 2 else 1.0
        self.is_synchronous = False

    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        groups = sum(group_counts(placement.tensor_sizes, GROUP_SIZE))
        seed, periods = TensorSpec((1,), torch.int32), TensorSpec((groups, 1), torch.uint8)
        return seed, periods, TensorSpec((self.bits, groups, 1, COLUMNS), torch.uint8)

    def scalable_bytes(self, placement: Placement) -> int:
        return round(placement.numel * (self.bits / 8 + 1 / GROUP_SIZE))

    def bind(self, vector: Tensor, placement: Placement, workspace: Workspace) -> None:
        super().bind(vector, placement, workspace)
        self.tables = workspace.shared(Tables)
        self.constants = self.tables.constants(self.bits)
        byte_shifts = 8 * torch.arange(self.bits, dtype=torch.int32, device=vector.device)
        self.byte_shifts = as_array(byte_shifts.view(-1, 1, 1, 1))
        counts = group_counts(placement.tensor_sizes, GROUP_SIZE)
        self.groups, self.tensors = sum(counts), len(counts)
        chunk_groups = CPU_CHUNK_GROUPS if vector.is_cpu else self.groups
        self.chunks = [*split_into_chunks(placement.tensor_sizes, GROUP_SIZE, chunk_groups)]
        tensor_of_group = np.arange(self.tensors, dtype=np.int32).repeat(counts)
        self.tensor_of_group = as_array(as_tensor(tensor_of_group).to(vector.device))
        self.sketch = as_array(self.tables.probe.new_zeros(self.groups, SKETCH_SIZE))
        self.distances = as_array(vector.new_zeros(self.groups, 1, dtype=torch.float32))
        # Shorter periods would only resolve the rounding of the weights, or of the arithmetic.
        self.resolution = max(torch.finfo(vector.dtype).eps / 8, 16 * torch.finfo(self.tables.probe.dtype).eps)
        self.reseed(self.tables.generator.getrandbits(64))

    def start_synchronous(self, vector: Tensor) -> None:
        self.is_synchronous = True
        self.reset(vector)

    def reset(self, vector: Tensor) -> None:
        batch = BlockBatch([Block(self, as_array(vector), ())])
        self.sketch = batch.sketch([values for _, values in batch.chunks()])

    def reseed(self, seed: int | str) -> None:
        self._generator = random.Random(seed)
        self.draw_seed()

    def draw_seed(self) -> None:
        self.next_seed = self._generator.randrange(SEEDS)

    @property
    def range_factor(self) -> float:
        """The period of the next message, in multiples of the expected distance."""
        return 2 * _RANGES[self.bits] * math.sqrt(GROUP_SIZE) * self.widening

    def _alone(self, vector: Tensor, message: Tensors) -> BlockBatch:
        return BlockBatch([Block(self, as_array(vector), tuple(map(as_array, message)))])

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        self.mark_sent(*self._alone(vector, message).encode())

    def mark_sent(self, draft: Draft) -> None:
        self.sketch, self.distances[...] = draft
        self.draw_seed()

    def encode_and_measure(self, vector: Tensor, message: Tensors) -> Array:
        self.encode_into(vector, message)
        return self.sum_of_squares()

    @np.errstate(over="ignore")
    def sum_of_squares(self) -> Array:
        """Estimate the sum of squares of the weights in the last message."""
        return sum_of_squares(self.sketch.reshape(-1)) * GROUP_SIZE

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        self._alone(vector, message).merge([weight], [distances])

    def decode_own(self, message: Tensors, vector: Tensor) -> Tensor:
        distances = as_tensor(self.distances).clone()
        decoded = self.decode(message, vector)
        self.distances = as_array(distances)
        return decoded

    @cached_property
    def scores(self) -> Array:
        """How often each group has been out of range recently, shape [groups, 1]."""
        return as_array(torch.zeros_like(as_tensor(self.distances)))

    @np.errstate(all="ignore")
    def range_statistics(self, vector: Tensor, with_sizes: bool) -> Sequence[Array] | Tensor:
        """Count the groups of the last merge that have failed, have failed repeatedly, and are stuck.

        Call it once after each merge. `with_sizes` appends the mean squares of the distance from the peers and of the
        weights, each summed over the groups.
        """
        failed, xp = self.out_of_range, namespace(self.scores)
        self.scores = scores = xp.where(failed, self.scores + FAILURE_SCORE, self.scores - 1).clip(0, STUCK_SCORE + 1)
        counts = [*map(xp.count_nonzero, (failed, failed & (scores > REPEATED_SCORE), scores > STUCK_SCORE))]
        if not with_sizes:
            return counts
        rows = sample_rows(as_array(vector))
        sample = astype(rows, namespace(rows).float32).reshape(-1)
        weights = sum_of_squares(sample) * (self.groups / max(1, len(sample)))
        return [*counts, sum_of_squares(self.distances[:, 0]), weights]

    def note_exact_copy(self) -> None:
        """Note that an uncompressed message has brought the stuck groups closer."""
        as_tensor(self.scores).clamp_(max=REPEATED_SCORE)

    def state_dict(self) -> dict[str, Any]:
        state = {"distances": self.distances} | ({"sketch": self.sketch} if self.is_synchronous else {})
        return {name: as_tensor(array) for name, array in state.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        as_tensor(self.distances).copy_(state["distances"])
        if self.is_synchronous:
            self.sketch = as_array(state["sketch"])


class Block(NamedTuple):
    """A compressor, with its weights and the parts of one message."""

    compressor: Modulo
    weights: Array
    message: tuple[Array, ...]


class Draft(NamedTuple):
    """The state that a compressor has once the message that was written for it is sent."""

    sketch: Array
    distances: Array


class BlockBatch:
    """Blocks of one worker whose groups are processed together: a single block, or several small ones on a CPU.

    A small block takes less time than the hundred calls that process it. A batch changes only the rounding.
    """

    def __init__(self, blocks: Sequence[Block]) -> None:
        self._blocks = blocks
        self._compressors = [block.compressor for block in blocks]
        self._first = self._compressors[0]
        self._counts = [compressor.groups for compressor in self._compressors]
        self._rows = [slice(*ends) for ends in pairwise(accumulate(self._counts, initial=0))]

    def _per_group(self, per_block: Array) -> Array:
        """Repeat values of the shape [..., blocks, :] for each group. Those of a single block can be broadcast."""
        return per_block if len(self._blocks) == 1 else per_block.repeat(self._counts, axis=-2)

    def _numbers_per_group(self, numbers: Sequence[float]) -> Array:
        return numbers[0] if len(numbers) == 1 else self._per_group(np.array(numbers, np.float32)[:, None])

    def chunks(self) -> Iterator[tuple[slice, Array]]:
        """Yield the indices and the weights of the groups in each chunk."""
        zeros = self._first.tables.zeros
        for chunks in zip(*(compressor.chunks for compressor in self._compressors), strict=True):
            blocks = zip(chunks, self._blocks, strict=True)
            values = join([piece for chunk, block in blocks for piece in chunk.pieces(block.weights, zeros)])
            groups = values.reshape(-1, ROWS, COLUMNS)
            yield slice(chunks[0].groups.start, chunks[0].groups.start + len(groups)), groups

    def sketch(self, chunks: list[Array]) -> Array:
        return join([as_array(sketch_groups(as_tensor(groups), self._first.tables.probe)) for groups in chunks])

    def _noise_and_periods(self, seeds: Array, period_bytes: Array) -> tuple[Tensor, Array]:
        xp = namespace(seeds)
        noise = self._per_group(self._first.tables.noise(seeds))
        periods = ((astype(period_bytes, xp.int32) + PERIOD_BIAS) << PERIOD_SHIFT).view(xp.float32)
        # Vary the periods by up to an eighth. Otherwise, a round difference could always be a whole number of periods.
        periods *= 1 + noise[1, :, :1] / 4  # exact, and thus equal on all devices
        return as_tensor(noise), periods

    def _expected_distances(self, sketch: Array) -> tuple[Array, Array]:
        """Return the new `distances`, and predict each group's RMS distance from the receiver, shape [groups, 1]."""
        xp, compressors = namespace(sketch), self._compressors
        distances = join([compressor.distances for compressor in compressors])[:, 0]
        moved = _finite_or_zero(_norms(sketch - join([compressor.sketch for compressor in compressors])))
        # The receiver may have trained the rows of an embedding that were idle here.
        *firsts, count = accumulate((compressor.tensors for compressor in compressors), initial=0)
        tensor = join([each.tensor_of_group + first for each, first in zip(compressors, firsts, strict=True)])
        typical = _finite_or_zero(sum_by_index(moved * moved, tensor, count) / sum_by_index(moved, tensor, count))
        if_idle = (typical * IDLE_MARGIN)[tensor]
        if self._first.is_synchronous:  # noise then leaves the mean alone, so be generous until a distance is observed
            moved = xp.where(moved > JUMP * distances, JUMP_MARGIN * xp.maximum(moved, if_idle), moved)
        if_idle *= moved <= IDLE_MOVEMENT * distances
        distances = xp.maximum(distances, moved)
        expected = xp.maximum(xp.maximum(_norms(sketch) * self._first.resolution, distances), if_idle)
        return distances[:, None], expected[:, None]

    @np.errstate(all="ignore")  # diverged weights are detected elsewhere
    def encode(self) -> list[Draft]:
        """Write the messages. A compressor is unchanged until `mark_sent` gets its draft."""
        first, chunks = self._first, [*self.chunks()]
        sketch = self.sketch([groups for _, groups in chunks])
        xp = namespace(sketch)
        distances, expected = self._expected_distances(sketch)
        wanted = expected * self._numbers_per_group([each.range_factor for each in self._compressors])
        period_bytes = (wanted.clip(MIN_PERIOD, MAX_PERIOD).view(xp.int32) >> PERIOD_SHIFT) - PERIOD_BIAS
        for compressor, _, (seed, _, _) in self._blocks:
            fill(seed, compressor.next_seed)
        noise, periods = self._noise_and_periods(join([block.message[0] for block in self._blocks]), period_bytes)
        codes = []
        for rows, groups in chunks:
            words = encode_groups(as_tensor(groups), as_tensor(periods[rows]), noise, first.constants)
            codes.append(astype(as_array(words) >> first.byte_shifts, xp.uint8))
        all_codes = join(codes, axis=1)
        for (_, _, (_, own_periods, own_codes)), rows in zip(self._blocks, self._rows, strict=True):
            own_periods[...], own_codes[...] = period_bytes[rows], all_codes[:, rows]
        return [Draft(sketch[rows], distances[rows]) for rows in self._rows]

    @np.errstate(all="ignore")
    def merge(self, weights: Sequence[float], estimators: Sequence[ConsensusErrorEstimator | None]) -> None:
        """Merge the messages with these coefficients, and report each distance to its estimator."""
        first = self._first
        seeds, period_bytes, codes = zip(*(block.message for block in self._blocks), strict=True)
        noise, periods = self._noise_and_periods(join(seeds), join(period_bytes))
        xp, all_codes, weight = namespace(periods), join(codes, axis=1), self._numbers_per_group(weights)
        units = periods / math.sqrt(GROUP_SIZE)  # the RMS distance that shifts the phases by one turn
        known = join([compressor.distances for compressor in self._compressors])
        expected = known / units
        shrinks = not first.is_synchronous  # moving less if noise dominates would differ between the receivers
        spreads = []
        for index, (rows, groups) in enumerate(self.chunks()):
            words = (all_codes[:, rows] << first.byte_shifts).sum(0, dtype=xp.int32)
            inputs = as_tensor(groups), as_tensor(words), as_tensor(periods[rows]), as_tensor(expected[rows])
            spreads.append(merge_groups(*inputs, noise, first.constants, weight, shrinks))
            self._write_back(index, groups)
        spread = join(spreads)
        out_of_range, observed = spread == OUT_OF_RANGE_SPREAD, spread * units
        distances = xp.maximum(known + (1 - DISTANCE_DECAY) * (observed - known), observed)
        for compressor, rows, estimator in zip(self._compressors, self._rows, estimators, strict=True):
            compressor.out_of_range, compressor.distances[...] = out_of_range[rows], distances[rows]
            if estimator is not None:
                estimator.record(as_tensor(observed[rows]).square().sum() * GROUP_SIZE)

    def _write_back(self, index: int, groups: Array) -> None:
        """Store the changed weights of a chunk, unless `chunks` has returned a view."""
        if len(self._blocks) > 1 or self._first.chunks[index].is_padded:
            values = groups.reshape(-1)
            for (compressor, weights, _), rows in zip(self._blocks, self._rows, strict=True):
                compressor.chunks[index].store(weights, values[rows.start * GROUP_SIZE :])


def _norms(sketch: Array) -> Array:
    xp = namespace(sketch)
    return astype(xp.sqrt(xp.einsum("gs->g", sketch * sketch)), xp.float32)


def _finite_or_zero(magnitudes: Array) -> Array:
    return namespace(magnitudes).where(magnitudes < math.inf, magnitudes, 0)
