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

from __future__ import annotations

import hashlib
import math
import random
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.compression.base import InPlaceCompressor, Placement, Tensors, TensorSpec, Workspace
from gosgd.gossip.compression.padded_groups import Chunk, group_counts, split_into_chunks
from gosgd.gossip.compression.rotated_sign import hadamard
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.utils.compile_with_fallback import CompiledKernel

_ROWS, _COLUMNS = 8, 16
GROUP_SIZE = _ROWS * _COLUMNS
"""Number of weights that share a period. The codes of a column fill whole bytes at any bit width."""
_RANGES = {2: 4.2, 3: 5.5, 4: 7.5}
"""The largest difference that each bit width can decode, in multiples of the expected RMS distance."""
_TWO_BIT_STEP_SIZE = 0.6
"""With full steps, the rounding would add nearly as much distance as the mixing removes."""
_DISTANCE_DECAY = 0.6
"""The expected distance rises at once, and falls by at most this factor per message."""
_NOISE_THRESHOLD = 0.7
"""A group is out of range if its excess is above this fraction of that of uniform noise, which has an SD of 0.08."""
_OUT_OF_RANGE_SPREAD = 0.35
"""The RMS phase difference that is assumed for such a group. At 2 bits, it triples the next period."""
_IDLE_MOVEMENT, _IDLE_MARGIN = 0.25, 1.5
"""A group that moves less than this fraction of its distance gets this multiple of the movement of active groups."""
_JUMP, _JUMP_MARGIN = 4, 1.5
"""A group that moves more than this multiple of its distance may get this additional margin."""
_MIN_SIGNAL_TO_NOISE = 0.8
"""Below this ratio of the squared distance to the quantization noise, a group moves only part of the way."""
_PHASE_TOLERANCE = 1e-5
"""The rounding error of a phase in float32."""
_SKETCH_SIZE = 4
"""Random projections per group, from which its movement is estimated without a copy of the weights."""
_SEEDS = 1 << 16
_PERIOD_SHIFT, _PERIOD_BIAS = 21, 4 * (127 - 40)
"""A period is sent as one byte: a float32 from 2^-40 to 2^24, truncated to two mantissa bits."""
_CPU_CHUNK_GROUPS, _GPU_CHUNK_GROUPS = 1 << 13, 1 << 15
"""Groups per kernel call. Fewer need more calls, and more need more memory, or on a CPU do not fit in the cache."""
_MIN_COMPILE_NUMEL = 1 << 16
_FUSE_ROWS = {
    "realize_reads_threshold": 100,
    "realize_acc_reads_threshold": 100,
    "realize_opcount_threshold": 1000,
    "unroll_reductions_threshold": _ROWS + 1,
}
"""Without these Inductor options, each stage of the butterflies is a separate pass over memory."""


class Modulo(InPlaceCompressor):
    """Sends `bits` bits per weight, and one byte for 128 weights. The error is relative to the workers' distance."""

    memory_passes = 17
    block_scale = 2
    has_range = True

    def __init__(self, bits: int = 2) -> None:
        if type(bits) is not int or bits not in _RANGES:
            raise ValueError(f"got bits={bits!r}, expected 2, 3 or 4")
        self.bits = bits
        self.step_size = _TWO_BIT_STEP_SIZE if bits == 2 else 1.0
        self._is_synchronous = False

    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        groups = sum(group_counts(placement.tensor_sizes, GROUP_SIZE))
        seed, periods = TensorSpec((1,), torch.int32), TensorSpec((groups, 1), torch.uint8)
        return seed, periods, TensorSpec((self.bits, groups, 1, _COLUMNS), torch.uint8)

    def scalable_bytes(self, placement: Placement) -> int:
        return round(placement.numel * (self.bits / 8 + 1 / GROUP_SIZE))

    def bind(self, vector: Tensor, placement: Placement, workspace: Workspace) -> None:
        super().bind(vector, placement, workspace)
        self._kernels = workspace.shared(_Kernels)
        self._constants = self._kernels.constants(self.bits)
        chunk_groups = _CPU_CHUNK_GROUPS if vector.is_cpu else _GPU_CHUNK_GROUPS
        self._chunks = [*split_into_chunks(placement.tensor_sizes, GROUP_SIZE, chunk_groups)]
        counts = group_counts(placement.tensor_sizes, GROUP_SIZE)
        self.groups = sum(counts)
        self._tensor_ends = torch.tensor(counts, device=vector.device).cumsum(0)
        self.sketch = self._kernels.probe.new_zeros(self.groups, _SKETCH_SIZE)
        self.distances = vector.new_zeros(self.groups, 1, dtype=torch.float32)
        # Shorter periods would only resolve the rounding of the weights, or of the arithmetic.
        self._resolution = max(torch.finfo(vector.dtype).eps / 8, 16 * torch.finfo(self.sketch.dtype).eps)

    def start_synchronous(self, vector: Tensor) -> None:
        self._is_synchronous = True
        if not vector.is_cpu:  # the vector is only a shard, and kernel launches behind a transfer stall the host
            sizes = self._bind_on_first_use(vector).tensor_sizes
            self._chunks = [*split_into_chunks(sizes, GROUP_SIZE, self.groups)]
        self.reset(vector)

    def reset(self, vector: Tensor) -> None:
        self.sketch = self._sketch_of([self._read(chunk, vector) for chunk in self._chunks])

    def reseed(self, seed: str) -> None:
        self._kernels.generator.seed(seed)

    def _read(self, chunk: Chunk, vector: Tensor) -> Tensor:
        return chunk.read(vector, self._kernels.zeros).view(-1, _ROWS, _COLUMNS)

    def _sketch_of(self, chunks: list[Tensor]) -> Tensor:
        return torch.cat([self._kernels.sketch(groups, self._kernels.probe) for groups in chunks])

    def _expected_distances(self, sketch: Tensor) -> Tensor:
        """Predict each group's RMS distance from the receiver, shape [groups, 1]."""
        moved = _norms(sketch - self.sketch).nan_to_num_(0.0, 0.0)
        self.sketch = sketch
        # The receiver may have trained the rows of an embedding that were idle here.
        tensor = torch.bucketize(torch.arange(self.groups, device=moved.device), self._tensor_ends, right=True)
        flat = moved.view(-1)
        zeros = flat.new_zeros(len(self._tensor_ends))
        typical = (zeros.index_add(0, tensor, flat * flat) / zeros.index_add(0, tensor, flat)).nan_to_num_(0.0)
        if_idle = typical.mul_(_IDLE_MARGIN).index_select(0, tensor).view(-1, 1)
        if self._is_synchronous:  # noise then leaves the mean alone, so be generous until a distance has been observed
            moved = torch.where(moved > _JUMP * self.distances, _JUMP_MARGIN * moved.maximum(if_idle), moved)
        if_idle.mul_(moved <= _IDLE_MOVEMENT * self.distances)
        self.distances.clamp_(min=moved)
        return _norms(sketch).mul_(self._resolution).clamp_(min=self.distances).clamp_(min=if_idle)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        seed, period_bytes, codes = message
        kernels = self._kernels
        chunks = [self._read(chunk, vector) for chunk in self._chunks]
        factor = 2 * _RANGES[self.bits] * self.widening * math.sqrt(GROUP_SIZE)
        wanted = self._expected_distances(self._sketch_of(chunks)).mul_(factor)
        period_bytes.copy_((wanted.view(torch.int32) >> _PERIOD_SHIFT).sub_(_PERIOD_BIAS).clamp_(0, 255))
        noise = kernels.noise(seed.fill_(kernels.generator.randrange(_SEEDS)))
        periods = _decode_periods(period_bytes, noise)
        for chunk, groups in zip(self._chunks, chunks, strict=True):
            words = kernels.encode(groups, periods[chunk.groups], noise, self._constants)
            codes[:, chunk.groups] = words >> self._constants.byte_shifts

    def encode_and_measure(self, vector: Tensor, message: Tensors) -> Tensor:
        self.encode_into(vector, message)
        sketch = self.sketch.view(-1)
        return torch.dot(sketch, sketch) * GROUP_SIZE

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        seed, period_bytes, codes = message
        kernels = self._kernels
        noise = kernels.noise(seed)
        periods = _decode_periods(period_bytes, noise)
        units = periods / math.sqrt(GROUP_SIZE)  # the RMS distance that shifts the phases by one turn
        expected = self.distances / units
        shrinks = not self._is_synchronous  # moving less if noise dominates would differ between the receivers
        spreads = []
        for chunk in self._chunks:
            groups, rows = self._read(chunk, vector), chunk.groups
            words = codes[:, rows].int().bitwise_left_shift_(self._constants.byte_shifts).sum(0, dtype=torch.int32)
            spreads.append(
                kernels.merge(groups, words, periods[rows], expected[rows], noise, self._constants, weight, shrinks)
            )
            chunk.write_back(vector, groups)
        spread = torch.cat(spreads)
        self.out_of_range = spread == _OUT_OF_RANGE_SPREAD
        observed = spread.mul_(units)
        self.distances.lerp_(observed, 1 - _DISTANCE_DECAY).clamp_(min=observed)
        if distances is not None:
            distances.record(observed.square().sum() * GROUP_SIZE)

    def decode_own(self, message: Tensors, vector: Tensor) -> Tensor:
        distances = self.distances.clone()
        decoded = self.decode(message, vector)
        self.distances = distances
        return decoded

    def state_dict(self) -> dict[str, Any]:
        return {"distances": self.distances} | ({"sketch": self.sketch} if self._is_synchronous else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.distances.copy_(state["distances"])
        if self._is_synchronous:
            self.sketch = state["sketch"]


def _norms(sketch: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(sketch, dim=1, keepdim=True)
    return norms.float()


def _decode_periods(period_bytes: Tensor, noise: Tensor) -> Tensor:
    """Vary the periods by up to an eighth. Otherwise, a round difference could always be a whole number of periods."""
    periods = period_bytes.int().add_(_PERIOD_BIAS).bitwise_left_shift_(_PERIOD_SHIFT).view(torch.float32)
    return periods.addcmul_(periods, noise[1, 0].float(), value=1 / 4)  # exact, and thus equal on all devices


# ---- Kernels. Weights and phases have the shape [groups, rows, columns].


class _Constants(NamedTuple):
    rotation: Tensor
    code_shifts: Tensor
    byte_shifts: Tensor


class _Kernels:
    """The random numbers and compiled functions that all blocks share."""

    def __init__(self, vector: Tensor, seed: int | str, compile_after: int) -> None:
        self.generator = random.Random(seed)
        # Use a hash, because all hosts need the same numbers and PyTorch's RNG may differ between versions.
        digest = hashlib.shake_128(b"gosgd").digest(2 * (_SEEDS + GROUP_SIZE))
        integers = torch.frombuffer(bytearray(digest), dtype=torch.int16)
        table = torch.stack([1.0 - 2 * (integers & 1), (integers >> 1) / 2**15])
        table = table.to(vector.device, torch.promote_types(vector.dtype, torch.float32))
        self._table, self._offsets = table, torch.arange(GROUP_SIZE, device=vector.device)
        self._rotation = hadamard(GROUP_SIZE).to(vector.device)
        self.probe = table[1, :GROUP_SIZE] / table[1, :GROUP_SIZE].norm()
        zeros = vector.new_zeros(GROUP_SIZE)
        self.zeros = [zeros[:length] for length in range(GROUP_SIZE)]
        self.sketch, self.encode, self.merge = (
            CompiledKernel(function, small=_MIN_COMPILE_NUMEL, after=compile_after // 4, options=_FUSE_ROWS)
            for function in (_sketch, _encode, _merge)
        )

    def constants(self, bits: int) -> _Constants:
        rows = torch.arange(_ROWS, dtype=torch.int32, device=self._rotation.device)
        code_shifts = (rows * bits).view(-1, 1).repeat(1, _COLUMNS)  # broadcasting would prevent vectorization
        return _Constants(self._rotation, code_shifts, (rows[:bits] * 8).view(-1, 1, 1, 1))

    def noise(self, seed: Tensor) -> Tensor:
        """Return a message's signs and dither, shape [2, group size]. The seed never leaves the device."""
        return self._table.index_select(1, self._offsets + seed)


def _sketch(groups: Tensor, probe: Tensor) -> Tensor:
    """Project each group linearly, so that the norm of the result estimates its RMS. A matmul might use TF32."""
    shape = _SKETCH_SIZE, GROUP_SIZE // _SKETCH_SIZE
    return (groups.view(-1, *shape) * probe.view(shape)).sum(2)


def _rotate(values: Tensor, constants: _Constants) -> Tensor:
    """Apply the Hadamard transform to each group."""
    if not torch.compiler.is_compiling():
        return _matmul(values, constants.rotation)
    # Butterflies between the rows fuse with the operations before them, and leave an eighth of the matmul.
    rows = values.unbind(1)
    for _ in range(_ROWS.bit_length() - 1):
        pairs = [*zip(rows[::2], rows[1::2], strict=True)]
        rows = (*(a + b for a, b in pairs), *(a - b for a, b in pairs))
    # The clone is optimized away. Without it, in-place operations on the view compile to nested index divisions.
    return _matmul(torch.stack(rows, dim=1), constants.rotation[:_COLUMNS, :_COLUMNS]).clone()


def _matmul(values: Tensor, matrix: Tensor) -> Tensor:
    flat = values.view(-1, matrix.shape[0])
    return torch.mm(flat, matrix, out=torch.empty_like(flat)).view_as(values)  # `out=` disables autocast


def _phases(groups: Tensor, periods: Tensor, noise: Tensor, constants: _Constants) -> Tensor:
    signs, dither = noise.view(2, _ROWS, _COLUMNS).unbind()
    frequencies = periods.to(noise.dtype).reciprocal().view(-1, 1, 1)
    return _rotate((groups * signs).mul_(frequencies).add_(dither).frac_().float(), constants)


def _encode(groups: Tensor, periods: Tensor, noise: Tensor, constants: _Constants) -> Tensor:
    """Return the codes of each column in the low bytes of one integer, shape [groups, 1, columns]."""
    levels = 2 ** len(constants.byte_shifts.unbind())
    codes = _phases(groups, periods, noise, constants).mul_(levels).floor_().int().bitwise_and_(levels - 1)
    return codes.bitwise_left_shift_(constants.code_shifts).sum(1, keepdim=True, dtype=torch.int32)


def _merge(
    groups: Tensor,
    words: Tensor,
    periods: Tensor,
    expected: Tensor,
    noise: Tensor,
    constants: _Constants,
    weight: float,
    shrinks: bool,
) -> Tensor:
    """Merge a message into `groups`. Return the RMS difference of the phases, of which `expected` is the prediction."""
    levels = 2 ** len(constants.byte_shifts.unbind())
    step = 1 / levels
    codes = (words >> constants.code_shifts).bitwise_and_(levels - 1).float()
    offsets = _phases(groups, periods, noise, constants).sub_(codes, alpha=step).sub_(step / 2)
    offsets.sub_(offsets.round())
    # Quantization explains half a step. The expected excess is the Huber loss of the true difference.
    excess = offsets.abs().sub_(step / 2 + _PHASE_TOLERANCE).relu_().sum(1).sum(1, keepdim=True).div_(GROUP_SIZE)
    in_range = excess <= _NOISE_THRESHOLD * (0.5 - step / 2) ** 2
    spread = (excess + 2 * step).mul_(excess).sqrt_()
    # A period that is far too long would add more noise than it removes distance. Equal weights stay unchanged.
    gain = spread.clamp(min=expected).mul_(spread).div_(_MIN_SIGNAL_TO_NOISE * step**2 / 12).clamp_(max=1)
    if not shrinks:
        gain.fill_(1)
    differences = _rotate(offsets, constants).mul_(noise[0].view(_ROWS, _COLUMNS))
    factors = gain.mul_(in_range).mul_(periods) * (-weight / GROUP_SIZE)
    # Stacking makes the compiler store the factors, instead of computing them again for each row.
    results = torch.stack([factors, torch.where(in_range, spread, _OUT_OF_RANGE_SPREAD)])
    groups.addcmul_(differences, results[0].view(-1, 1, 1))
    return results[1]
