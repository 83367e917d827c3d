"""The torch code of `modulo` that touches each weight, for which modulo.py has the formulas.

Weights and phases have the shape [groups, rows, columns], and values per group have the shape [groups, 1].
"""

import hashlib
import random
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.compression.arrays import Array, as_array, as_tensor, namespace
from gosgd.gossip.compression.rotated_sign import hadamard

ROWS, COLUMNS = 8, 16
GROUP_SIZE = ROWS * COLUMNS
"""Number of weights that share a period. The codes of a column fill whole bytes at any bit width."""
SKETCH_SIZE = 4
"""Random projections per group, from which its movement is estimated without a copy of the weights."""
SEEDS = 1 << 16
NOISE_THRESHOLD = 0.7
"""A group is out of range if its excess is above this fraction of that of uniform noise, which has an SD of 0.08."""
OUT_OF_RANGE_SPREAD = 0.35
"""The RMS phase difference that is assumed for such a group. At 2 bits, it triples the next period."""
MIN_SIGNAL_TO_NOISE = 0.8
"""Below this ratio of the squared distance to the quantization noise, a group moves only part of the way."""
PHASE_TOLERANCE = 1e-5
"""The rounding error of a phase in float32."""


class Constants(NamedTuple):
    """Operands of the functions below. Numbers are tensors, which torch would otherwise create in each call."""

    rotation: Tensor
    row_rotation: Tensor
    column_rotation: Tensor
    code_shifts: Tensor
    code_mask: Tensor
    levels: Tensor
    half_step: Tensor
    max_rounding: Tensor
    step: float


class Tables:
    """The random numbers and matrices that all blocks share."""

    def __init__(self, vector: Tensor, seed: int | str) -> None:
        self.generator = random.Random(seed)
        self._device = device = vector.device
        # Use a hash, because all hosts need the same numbers and PyTorch's RNG may differ between versions.
        digest = hashlib.shake_128(b"gosgd").digest(2 * (SEEDS + GROUP_SIZE))
        integers = torch.frombuffer(bytearray(digest), dtype=torch.int16)
        table = torch.stack([1.0 - 2 * (integers & 1), (integers >> 1) / 2**15])
        self.signs_and_dither = table = table.to(device, torch.promote_types(vector.dtype, torch.float32))
        self._windows = as_array(table.unfold(1, GROUP_SIZE, 1))
        self._rotations = [hadamard(size).to(device) for size in (GROUP_SIZE, ROWS, COLUMNS)]
        self.probe = (table[1, :GROUP_SIZE] / table[1, :GROUP_SIZE].norm()).view(SKETCH_SIZE, -1)
        zeros = as_array(vector.new_zeros(GROUP_SIZE))
        self.zeros = [zeros[:length] for length in range(GROUP_SIZE)]

    def constants(self, bits: int) -> Constants:
        rows = torch.arange(ROWS, dtype=torch.int32, device=self._device)
        code_shifts = (rows * bits).view(-1, 1).repeat(1, COLUMNS)  # broadcasting would prevent vectorization
        levels = 2**bits
        rotation, row_rotation, column_rotation = self._rotations
        return Constants(
            rotation,
            row_rotation,
            column_rotation,
            code_shifts,
            code_mask=rows.new_full((), levels - 1),
            levels=rotation.new_full((), levels),
            half_step=rotation.new_full((), 0.5 / levels),
            max_rounding=rotation.new_full((), 0.5 / levels + PHASE_TOLERANCE),
            step=1 / levels,
        )

    def noise(self, seeds: Array) -> Array:
        """Return the signs and the dither of messages, shape [2, messages, group size]. Seeds stay on the device."""
        return self._windows[:, seeds]


def sketch_groups(groups: Tensor, probe: Tensor) -> Tensor:
    """Project each group linearly, so that the norm of the result estimates its RMS. A matmul might use TF32."""
    return (groups.view(-1, SKETCH_SIZE, GROUP_SIZE // SKETCH_SIZE) * probe).sum(2)


def _rotate(values: Tensor, constants: Constants) -> Tensor:
    """Apply the Hadamard transform to each group."""
    if not values.is_cpu:  # TF32 would round the larger values between the two factors below
        return _matmul(values.view(-1, GROUP_SIZE), constants.rotation).view_as(values)
    # H is a Kronecker product, whose two factors need a fifth of the arithmetic. The result is stored row by row, so
    # that rotating it back needs no copy.
    rotated_rows = _matmul(constants.row_rotation, values.transpose(0, 1).reshape(ROWS, -1))
    return _matmul(rotated_rows.view(-1, COLUMNS), constants.column_rotation).view(ROWS, -1, COLUMNS).transpose(0, 1)


def _matmul(left: Tensor, right: Tensor) -> Tensor:
    return torch.mm(left, right, out=left.new_empty(left.shape[0], right.shape[1]))  # `out=` disables autocast


def _shifted(words: Tensor, constants: Constants) -> Tensor:
    """Return each row's code in the low bits of an integer, stored in the same order as the result of `_rotate`."""
    if not words.is_cpu:
        return words >> constants.code_shifts
    return (words.transpose(0, 1) >> constants.code_shifts[:, None, :1]).transpose(0, 1)


def _phases(groups: Tensor, periods: Tensor, signs: Tensor, dither: Tensor, constants: Constants) -> Tensor:
    frequencies = periods.to(signs.dtype).reciprocal().view(-1, 1, 1)
    return _rotate((groups * signs).mul_(frequencies).add_(dither).frac_().float(), constants)


def encode_groups(groups: Tensor, periods: Tensor, noise: Tensor, constants: Constants) -> Tensor:
    """Return the codes of each column in the low bytes of one integer, shape [groups, 1, columns]."""
    signs, dither = noise.view(2, -1, ROWS, COLUMNS).unbind()
    codes = _phases(groups, periods, signs, dither, constants).mul_(constants.levels).floor_().int()
    codes.bitwise_and_(constants.code_mask).bitwise_left_shift_(constants.code_shifts)
    return codes.sum(1, keepdim=True, dtype=torch.int32)


def merge_groups(
    groups: Tensor,
    words: Tensor,
    periods: Tensor,
    expected: Tensor,
    noise: Tensor,
    constants: Constants,
    weight: Array,
    shrinks: bool,
) -> Array:
    """Merge a message into `groups`. Return the RMS difference of the phases, of which `expected` is the prediction."""
    signs, dither = noise.view(2, -1, ROWS, COLUMNS).unbind()
    step = constants.step
    codes = _shifted(words, constants).bitwise_and_(constants.code_mask).float()
    offsets = _phases(groups, periods, signs, dither, constants).addcmul_(codes, constants.half_step, value=-2)
    offsets.sub_(constants.half_step)
    offsets.sub_(offsets.round())
    # Quantization explains half a step. The expected excess is the Huber loss of the true difference.
    excess = as_array(offsets.abs().sub_(constants.max_rounding).relu_().sum(1).sum(1, keepdim=True)) / GROUP_SIZE
    xp = namespace(excess)
    in_range = excess <= NOISE_THRESHOLD * (0.5 - step / 2) ** 2
    spread = xp.sqrt((excess + 2 * step) * excess)
    factors = as_array(periods) * in_range * (-weight / GROUP_SIZE)
    if shrinks:
        # A period that is far too long would add more noise than it removes distance. Equal weights stay unchanged.
        gain = xp.maximum(spread, as_array(expected)) * spread / (MIN_SIGNAL_TO_NOISE * step**2 / 12)
        factors *= gain.clip(max=1)
    groups.addcmul_(_rotate(offsets, constants).mul_(signs), as_tensor(factors[:, None]))
    return xp.where(in_range, spread, OUT_OF_RANGE_SPREAD)
