"""`int8` with one kernel to write a block and one to merge it."""

import torch
import triton
import triton.language as tl
from torch import Tensor

from gosgd.gossip.compression import int8
from gosgd.gossip.compression.base import Tensors
from gosgd.gossip.compression.fused.grids import (
    COLUMNS,
    consecutive_tile,
    count_tiles,
    largest_magnitudes,
    load_tile,
    per_value,
    store_tile,
)
from gosgd.gossip.compression.fused.kernel import Kernel, accumulate
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator

_GROUP_SIZE, _ROWS = tl.constexpr(int8.QUANT_GROUP_SIZE), tl.constexpr(int8.QUANT_GROUP_SIZE // COLUMNS.value)
_QUANT_MAX, _NOISE_PERIOD = tl.constexpr(int8.QUANT_MAX), tl.constexpr(int8.NOISE_PERIOD)
_TINY = tl.constexpr(torch.finfo(torch.float32).tiny)


@triton.jit
def _copy_exact(source: tl.tensor, target: tl.tensor, numel: tl.tensor) -> tl.tensor:
    """Copy the fewer than 64 weights before or after the groups, and return their sum of squares."""
    offsets = tl.arange(0, _GROUP_SIZE)
    weights = tl.load(source + offsets, offsets < numel, 0.0)
    tl.store(target + offsets, weights, offsets < numel)
    return tl.sum(weights.to(tl.float32) * weights.to(tl.float32))


@Kernel
def _encode(
    vector: tl.tensor,
    noise: tl.tensor,
    squares: tl.tensor,
    values: tl.tensor,
    scales: tl.tensor,
    head: tl.tensor,
    tail: tl.tensor,
    head_numel: tl.int32,
    grouped_numel: tl.int64,
    tail_numel: tl.int32,
) -> None:
    start, numel, groups, exists = consecutive_tile(grouped_numel, _GROUP_SIZE)
    weights = load_tile(vector + head_numel + start, numel, _ROWS)
    scale = tl.maximum(tl.div_rn(largest_magnitudes(weights), 1.0 * _QUANT_MAX), _TINY, tl.PropagateNan.ALL)
    uniform = load_tile(noise + start % _NOISE_PERIOD, numel, _ROWS)
    levels = tl.floor(tl.fma(weights, per_value(tl.div_rn(1.0, scale)), uniform))
    store_tile(values + start, numel, levels.to(tl.int32))
    tl.store(scales + groups, scale, exists)
    total = tl.sum(weights * weights)
    if tl.program_id(0) == 0:
        total += _copy_exact(vector, head, head_numel)
        total += _copy_exact(vector + head_numel + grouped_numel, tail, tail_numel)
    accumulate(squares, total)


@triton.jit
def _merge_exact(vector: tl.tensor, received: tl.tensor, numel: tl.tensor, weight: tl.tensor) -> tl.tensor:
    """Merge the weights before or after the groups, and return their squared distance before the merge."""
    offsets = tl.arange(0, _GROUP_SIZE)
    own = tl.load(vector + offsets, offsets < tl.where(weight == 1, 0, numel), 0.0).to(tl.float32)
    difference = tl.load(received + offsets, offsets < numel, 0.0).to(tl.float32) - own
    tl.debug_barrier()  # several threads may read a value, and one of them overwrites it
    tl.store(vector + offsets, tl.fma(difference, weight, own), offsets < numel)
    return tl.sum(difference * difference)


@Kernel
def _merge(
    vector: tl.tensor,
    distance: tl.tensor,
    values: tl.tensor,
    scales: tl.tensor,
    head: tl.tensor,
    tail: tl.tensor,
    head_numel: tl.int32,
    grouped_numel: tl.int64,
    tail_numel: tl.int32,
    weight: tl.float32,
) -> None:
    start, numel, groups, exists = consecutive_tile(grouped_numel, _GROUP_SIZE)
    received = load_tile(values + start, numel, _ROWS) * per_value(tl.load(scales + groups, exists, 0.0))
    own = load_tile(vector + head_numel + start, tl.where(weight == 1, 0, numel), _ROWS)  # 1 overwrites a NaN too
    difference = received - own
    store_tile(vector + head_numel + start, numel, tl.fma(difference, weight, own))
    total = tl.sum(difference * difference)
    if tl.program_id(0) == 0:
        total += _merge_exact(vector, head, head_numel, weight)
        total += _merge_exact(vector + head_numel + grouped_numel, tail, tail_numel, weight)
    accumulate(distance, total)


class FusedInt8(int8.Int8):
    """Measures the norm and the distance on all weights, where the torch code estimates them."""

    def _launch(self, kernel: Kernel, *tensors: Tensor, numbers: tuple[float, ...] = ()) -> None:
        layout = self._layout
        grouped_numel = layout.groups * int8.QUANT_GROUP_SIZE
        tiles = count_tiles(grouped_numel, int8.QUANT_GROUP_SIZE)
        kernel(tiles, *tensors, layout.head, grouped_numel, layout.tail, *numbers)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        self.encode_and_measure(vector, message)

    def encode_and_measure(self, vector: Tensor, message: Tensors) -> Tensor:
        squares = vector.new_zeros((), dtype=torch.float64)
        noise = self._quantizer.sample_noise(int8.NOISE_PERIOD // int8.QUANT_GROUP_SIZE)
        self._launch(_encode, vector, noise, squares, *message)
        return squares

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        distance = vector.new_zeros((), dtype=torch.float64)
        self._launch(_merge, vector, distance, *message, numbers=(float(weight),))
        if distances is not None and weight != 1:
            distances.record(distance)

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        self._bind_on_first_use(like)
        decoded, unused_distance = like.new_empty(len(like)), like.new_empty((), dtype=torch.float64)
        self._launch(_merge, decoded, unused_distance, *message, numbers=(1.0,))
        return decoded
