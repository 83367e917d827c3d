"""`sign`, `int4` and `int2`, the quantizers of updates, with one kernel to encode a vector and one to decode it."""

from abc import abstractmethod

import torch
import triton
import triton.language as tl
from torch import Tensor

from gosgd.gossip.compression import int2, int4
from gosgd.gossip.compression.base import InPlaceCompressor, Placement, Tensors, TensorSpec
from gosgd.gossip.compression.fused.grids import (
    COLUMNS,
    TILE_GROUPS,
    consecutive_tile,
    count_tiles,
    largest_magnitudes,
    load_tile,
    offsets_in_group,
    per_value,
    rotate,
    store_tile,
    sum_by_group,
)
from gosgd.gossip.compression.fused.kernel import Kernel, nearest_integer
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.vector_copies import lerp_or_copy

_TILE_BYTES = 256
_BYTES = tl.constexpr(_TILE_BYTES)
_GROUP_SIZE, _ROWS = tl.constexpr(int4.GROUP_SIZE), tl.constexpr(int4.GROUP_SIZE // COLUMNS.value)
_SCALE_BYTES = tl.constexpr(torch.float32.itemsize)
_INT4_ROW_BYTES = _SCALE_BYTES.value + int4.GROUP_SIZE // 2
_INT4_ROW = tl.constexpr(_INT4_ROW_BYTES)
_TINY = tl.constexpr(torch.finfo(torch.float32).tiny)


class _FusedQuantizer(InPlaceCompressor):
    """A quantizer without state, whose messages do not depend on the receiver."""

    needs_own_weights = False

    @abstractmethod
    def _decode_into(self, message: Tensors, decoded: Tensor) -> None:
        """Fill `decoded`."""

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        decoded = like.new_empty(len(like))
        self._decode_into(message, decoded)
        return decoded

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        decoded = self.decode(message, vector)
        if distances is not None:
            distances.observe(vector, decoded)
        lerp_or_copy(vector, decoded, weight)


# ---- sign


@triton.jit
def _sign_tile(numel: tl.tensor) -> tuple[tl.tensor, ...]:
    """Return this program's bytes, which of them exist, and the elements in their bits, shape [8, bytes]."""
    byte_count = (numel + 7) // 8
    indices = tl.program_id(0).to(tl.int64) * _BYTES + tl.arange(0, _BYTES)
    return indices, indices < byte_count, tl.arange(0, 8)[:, None] * byte_count + indices[None, :]


@Kernel
def _encode_sign(vector: tl.tensor, packed: tl.tensor, parts_of_scale: tl.tensor, numel: tl.int64) -> None:
    indices, has_byte, elements = _sign_tile(numel)
    exists = has_byte[None, :] & (elements < numel)
    values = tl.load(vector + elements, exists, 0.0).to(tl.float32)
    bits = (exists & (values >= 0)).to(tl.int32) << tl.arange(0, 8)[:, None]
    tl.store(packed + indices, tl.sum(bits, 0).to(tl.uint8), has_byte)
    tl.store(parts_of_scale + tl.program_id(0), tl.sum(tl.abs(values)) / numel.to(tl.float32))


@Kernel
def _decode_sign(decoded: tl.tensor, packed: tl.tensor, scale: tl.tensor, numel: tl.int64) -> None:
    indices, has_byte, elements = _sign_tile(numel)
    bits = (tl.load(packed + indices, has_byte, 0).to(tl.int32)[None, :] >> tl.arange(0, 8)[:, None]) & 1
    magnitude = tl.load(scale).to(tl.float32)
    tl.store(decoded + elements, tl.where(bits == 1, magnitude, -magnitude), has_byte[None, :] & (elements < numel))


class FusedSign(_FusedQuantizer):
    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        return TensorSpec((-(-placement.numel // 8),), torch.uint8), TensorSpec((), placement.dtype)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        packed, scale = message
        parts_of_scale = vector.new_empty(-(-len(packed) // _TILE_BYTES), dtype=torch.float32)
        _encode_sign(len(parts_of_scale), vector, packed, parts_of_scale, len(vector))
        scale.copy_(parts_of_scale.sum())

    def _decode_into(self, message: Tensors, decoded: Tensor) -> None:
        _decode_sign(-(-len(message[0]) // _TILE_BYTES), decoded, *message, len(decoded))


# ---- groups of 128 values


@triton.jit
def _store_levels(packed: tl.tensor, exists: tl.tensor, levels: tl.tensor, bits: tl.constexpr) -> None:
    """Cut each group into 8 / `bits` parts, and store the first part in the lowest bits of the bytes at `packed`."""
    parts = tl.reshape(levels, (8 // bits, bits, TILE_GROUPS, COLUMNS))
    combined = tl.sum(parts << (bits * tl.arange(0, 8 // bits))[:, None, None, None], 0)
    tl.store(per_value(packed) + offsets_in_group(bits), combined.to(tl.uint8), per_value(exists))


@triton.jit
def _load_levels(packed: tl.tensor, exists: tl.tensor, bits: tl.constexpr) -> tl.tensor:
    combined = tl.load(per_value(packed) + offsets_in_group(bits), per_value(exists), 0).to(tl.int32)
    parts = combined[None, :, :, :] >> (bits * tl.arange(0, 8 // bits))[:, None, None, None]
    return tl.reshape(parts & ((1 << bits) - 1), (_ROWS, TILE_GROUPS, COLUMNS)).to(tl.float32)


def _group_count(numel: int) -> int:
    return -(-numel // int4.GROUP_SIZE)


def _group_programs(vector: Tensor) -> int:
    return count_tiles(len(vector), int4.GROUP_SIZE)


@Kernel
def _encode_int4(vector: tl.tensor, message: tl.tensor, numel: tl.int64) -> None:
    start, count, groups, exists = consecutive_tile(numel, _GROUP_SIZE)
    values = load_tile(vector + start, count, _ROWS)
    scales = tl.maximum(tl.div_rn(largest_magnitudes(values), 7.0), _TINY, tl.PropagateNan.ALL)
    rows = message + groups * _INT4_ROW
    tl.store(rows.to(tl.pointer_type(tl.float32)), scales, exists)
    levels = nearest_integer(values * per_value(tl.div_rn(1.0, scales))).to(tl.int32) + 7
    _store_levels(rows + _SCALE_BYTES, exists, levels & 15, 4)


@Kernel
def _decode_int4(decoded: tl.tensor, message: tl.tensor, numel: tl.int64) -> None:
    start, count, groups, exists = consecutive_tile(numel, _GROUP_SIZE)
    rows = message + groups * _INT4_ROW
    scales = tl.load(rows.to(tl.pointer_type(tl.float32)), exists, 0.0)
    values = (_load_levels(rows + _SCALE_BYTES, exists, 4) - 7) * per_value(scales)
    store_tile(decoded + start, count, values)


class FusedInt4(_FusedQuantizer):
    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        return (TensorSpec((_group_count(placement.numel), _INT4_ROW_BYTES), torch.uint8),)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        _encode_int4(_group_programs(vector), vector, *message, len(vector))

    def _decode_into(self, message: Tensors, decoded: Tensor) -> None:
        _decode_int4(_group_programs(decoded), decoded, *message, len(decoded))


@triton.jit
def _rotation_signs(rotation: tl.tensor) -> tl.tensor:
    """Return the first column of the rotation, which the Hadamard matrix multiplies by 1."""
    return tl.load(rotation + offsets_in_group(_ROWS) * _GROUP_SIZE)


@Kernel
def _encode_int2(vector: tl.tensor, rotation: tl.tensor, scales: tl.tensor, packed: tl.tensor, numel: tl.int64) -> None:
    start, count, groups, exists = consecutive_tile(numel, _GROUP_SIZE)
    values = load_tile(vector + start, count, _ROWS)
    rotated = rotate(values * _rotation_signs(rotation))
    steps = per_value(tl.maximum(tl.sqrt(sum_by_group(values * values)), _TINY))
    codes = (rotated >= -steps).to(tl.int32) + (rotated >= 0).to(tl.int32) + (rotated >= steps).to(tl.int32)
    levels = codes.to(tl.float32) - 1.5
    tl.store(scales + groups, sum_by_group(rotated * levels) / sum_by_group(levels * levels) / _GROUP_SIZE, exists)
    _store_levels(packed + groups * (_GROUP_SIZE // 4), exists, codes, 2)


@Kernel
def _decode_int2(
    decoded: tl.tensor, rotation: tl.tensor, scales: tl.tensor, packed: tl.tensor, numel: tl.int64
) -> None:
    start, count, groups, exists = consecutive_tile(numel, _GROUP_SIZE)
    levels = _load_levels(packed + groups * (_GROUP_SIZE // 4), exists, 2) - 1.5
    unscaled = rotate(levels) * _rotation_signs(rotation)
    values = unscaled * per_value(tl.load(scales + groups, exists, 0.0).to(tl.float32))
    store_tile(decoded + start, count, values)


class FusedInt2(_FusedQuantizer):
    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        groups = _group_count(placement.numel)
        return TensorSpec((groups, 1), torch.bfloat16), TensorSpec((groups, int4.GROUP_SIZE // 4), torch.uint8)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        _encode_int2(_group_programs(vector), vector, int2.rotation(vector.device), *message, len(vector))

    def _decode_into(self, message: Tensors, decoded: Tensor) -> None:
        _decode_int2(_group_programs(decoded), decoded, int2.rotation(decoded.device), *message, len(decoded))
