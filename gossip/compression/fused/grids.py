"""The layout in which the kernels hold groups of values, and the operations on it.

A program processes a tile of up to `TILE_GROUPS` consecutive groups. Each group is a grid of 16 columns, and a tile has
the shape [rows, groups, columns]. A thread then holds four whole columns of one group, so that most sums, rotations and
bit packing need no other thread.

A tile that `is_aligned` can be accessed 16 bytes at a time. A kernel must then branch around all its work on the
values, and not only around the load, because the compiler would otherwise give both cases the slower layout.
"""

import triton
import triton.language as tl

TILE_GROUPS = tl.constexpr(32)
COLUMNS = tl.constexpr(16)
_VECTOR_BYTES, _VECTOR_NUMEL = tl.constexpr(16), tl.constexpr(8)


@triton.jit
def _tile_offsets(rows: tl.constexpr) -> tl.tensor:
    index = tl.arange(0, rows * TILE_GROUPS)
    first_columns = index % TILE_GROUPS * (rows * COLUMNS) + index // TILE_GROUPS * COLUMNS
    return first_columns[:, None] + tl.arange(0, COLUMNS)[None, :]


@triton.jit
def is_aligned(first: tl.tensor, numel: tl.tensor) -> tl.tensor:
    """Return whether a thread can access 16 bytes at a time. After a tensor of odd size, it cannot."""
    return (first.to(tl.int64) % _VECTOR_BYTES == 0) & (numel % _VECTOR_NUMEL == 0)


@triton.jit
def load_tile(first: tl.tensor, numel: tl.tensor, rows: tl.constexpr, aligned: tl.constexpr = False) -> tl.tensor:
    """Return `numel` values as float32, padded with zeros."""
    offsets = _tile_offsets(rows)
    if aligned:
        pointers = tl.multiple_of(first + offsets, (1, _VECTOR_BYTES))
        values = tl.load(pointers, offsets < numel // _VECTOR_NUMEL * _VECTOR_NUMEL, 0)
    else:
        values = tl.load(first + offsets, offsets < numel, 0)
    return tl.reshape(values.to(tl.float32), (rows, TILE_GROUPS, COLUMNS))


@triton.jit
def store_tile(first: tl.tensor, numel: tl.tensor, tile: tl.tensor, aligned: tl.constexpr = False) -> None:
    offsets = _tile_offsets(tile.shape[0])
    values = tl.reshape(tile.to(first.dtype.element_ty), offsets.shape)
    if aligned:
        pointers = tl.multiple_of(first + offsets, (1, _VECTOR_BYTES))
        tl.store(pointers, values, offsets < numel // _VECTOR_NUMEL * _VECTOR_NUMEL)
    else:
        tl.store(first + offsets, values, offsets < numel)


@triton.jit
def consecutive_tile(numel: tl.tensor, group_size: tl.constexpr) -> tuple[tl.tensor, ...]:
    """Return this program's first element and number of elements, the indices of its groups, and which exist."""
    first_group, in_tile = tl.program_id(0).to(tl.int64) * TILE_GROUPS, tl.arange(0, TILE_GROUPS)
    count = tl.minimum(numel - first_group * group_size, TILE_GROUPS * group_size).to(tl.int32)
    return first_group * group_size, count, first_group + in_tile, in_tile * group_size < count


def count_tiles(numel: int, group_size: int) -> int:
    return int(max(1, -(-numel // (TILE_GROUPS.value * group_size))))


@triton.jit
def offsets_in_group(rows: tl.constexpr) -> tl.tensor:
    """Return the position of each value in its group, shape [rows, 1, columns]."""
    return tl.arange(0, rows)[:, None, None] * COLUMNS + tl.arange(0, COLUMNS)[None, None, :]


@triton.jit
def per_value(per_group: tl.tensor) -> tl.tensor:
    return per_group[None, :, None]


@triton.jit
def sum_by_group(tile: tl.tensor) -> tl.tensor:
    return tl.sum(tl.sum(tile, 0), 1)


@triton.jit
def largest_magnitudes(tile: tl.tensor) -> tl.tensor:
    """Return the largest magnitude in each group. Unlike `tl.max` of floats, it keeps a NaN."""
    magnitudes = tile.to(tl.int32, bitcast=True) & 0x7FFFFFFF
    return tl.max(tl.max(magnitudes, 0), 1).to(tl.float32, bitcast=True)


@triton.jit
def _butterflies(tile: tl.tensor, stride: tl.constexpr) -> tl.tensor:
    """Replace the values that lie `stride` apart by their sum and their difference."""
    pairs = tl.reshape(tile, (tile.numel // (2 * stride), 2, stride))
    sums = tl.sum(pairs, 1, keep_dims=True)
    return tl.reshape(tl.where(tl.arange(0, 2)[None, :, None] == 1, tl.fma(pairs, -2.0, sums), sums), tile.shape)


@triton.jit
def rotate(tile: tl.tensor) -> tl.tensor:
    """Apply the Hadamard transform to each group of 8 rows.

    Written as sums over axes of length 2, it stays in registers and warp shuffles. A matmul would round to 16 bits or
    to TF32, and pass through shared memory.
    """
    for row_bit in tl.static_range(3):
        tile = _butterflies(tile, TILE_GROUPS * COLUMNS << row_bit)
    for column_bit in tl.static_range(4):
        tile = _butterflies(tile, 1 << column_bit)
    return tile
