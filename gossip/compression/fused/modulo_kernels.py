"""The Triton kernels of `modulo`. ../modulo.py has the formulas, and its torch code uses the same names."""

import triton
import triton.language as tl

from gosgd.gossip.compression import modulo, modulo_arithmetic
from gosgd.gossip.compression.fused.grids import (
    COLUMNS,
    TILE_GROUPS,
    is_aligned,
    load_tile,
    offsets_in_group,
    per_value,
    rotate,
    store_tile,
    sum_by_group,
)
from gosgd.gossip.compression.fused.kernel import Kernel, accumulate, low_bits_of_nearest_integer, nearest_integer

STATISTICS = 6
"""The sums of a merge: the five of `Modulo.range_statistics`, and the squared distance from the sender."""

_ROWS = tl.constexpr(modulo_arithmetic.ROWS)
_GROUP_SIZE, _SKETCH_SIZE = tl.constexpr(modulo_arithmetic.GROUP_SIZE), tl.constexpr(modulo_arithmetic.SKETCH_SIZE)
_SEEDS = tl.constexpr(modulo_arithmetic.SEEDS)
_NOISE_THRESHOLD = tl.constexpr(modulo_arithmetic.NOISE_THRESHOLD)
_OUT_OF_RANGE_SPREAD = tl.constexpr(modulo_arithmetic.OUT_OF_RANGE_SPREAD)
_MIN_SIGNAL_TO_NOISE = tl.constexpr(modulo_arithmetic.MIN_SIGNAL_TO_NOISE)
_PHASE_TOLERANCE = tl.constexpr(modulo_arithmetic.PHASE_TOLERANCE)
_DISTANCE_DECAY = tl.constexpr(modulo.DISTANCE_DECAY)
_IDLE_MOVEMENT, _IDLE_MARGIN = tl.constexpr(modulo.IDLE_MOVEMENT), tl.constexpr(modulo.IDLE_MARGIN)
_JUMP, _JUMP_MARGIN = tl.constexpr(modulo.JUMP), tl.constexpr(modulo.JUMP_MARGIN)
_PERIOD_SHIFT, _PERIOD_BIAS = tl.constexpr(modulo.PERIOD_SHIFT), tl.constexpr(modulo.PERIOD_BIAS)
_MIN_PERIOD, _MAX_PERIOD = tl.constexpr(modulo.MIN_PERIOD), tl.constexpr(modulo.MAX_PERIOD)
_FAILURE_SCORE = tl.constexpr(modulo.FAILURE_SCORE)
_REPEATED_SCORE, _STUCK_SCORE = tl.constexpr(modulo.REPEATED_SCORE), tl.constexpr(modulo.STUCK_SCORE)
_INFINITY = tl.constexpr(float("inf"))


@triton.jit
def _tile(tiles: tl.tensor, index: tl.tensor) -> tuple[tl.tensor, ...]:
    """Return a tile's first element and number of elements, its groups, which of them exist, and its tensor."""
    fields = tiles + 4 * index
    numel, in_tile = tl.load(fields + 1).to(tl.int32), tl.arange(0, TILE_GROUPS)
    groups = tl.load(fields + 2).to(tl.int32) + in_tile
    return tl.load(fields), numel, groups, in_tile * _GROUP_SIZE < numel, tl.load(fields + 3)


@triton.jit
def _finite_or_zero(magnitudes: tl.tensor) -> tl.tensor:
    return tl.where(magnitudes < _INFINITY, magnitudes, 0.0)


@triton.jit
def _noise(table: tl.tensor, seed: tl.tensor) -> tuple[tl.tensor, ...]:
    """Return the signs and the dither of a message, shape [rows, 1, columns], and the factor of its periods."""
    offsets = offsets_in_group(_ROWS)
    signs = table + (seed & (_SEEDS - 1))
    dither = signs + _SEEDS + _GROUP_SIZE
    return tl.load(signs + offsets), tl.load(dither + offsets), 1 + tl.load(dither) * 0.25


@triton.jit
def _periods(period_bytes: tl.tensor, factor: tl.tensor) -> tl.tensor:
    return ((period_bytes + _PERIOD_BIAS) << _PERIOD_SHIFT).to(tl.float32, bitcast=True) * factor


@triton.jit
def _phases(values: tl.tensor, periods: tl.tensor, signs: tl.tensor, dither: tl.tensor) -> tl.tensor:
    turns = tl.fma(values * per_value(tl.div_rn(1.0, periods)), signs, dither)
    return rotate(turns - nearest_integer(turns))


@triton.jit
def _code_addresses(codes: tl.tensor, groups: tl.tensor) -> tl.tensor:
    return codes + groups.to(tl.int64)[:, None] * COLUMNS + tl.arange(0, COLUMNS)[None, :]


@triton.jit
def _project(values: tl.tensor, probe: tl.tensor) -> tl.tensor:
    by_projection = tl.reshape(values * probe, (_SKETCH_SIZE, _ROWS // _SKETCH_SIZE, TILE_GROUPS, COLUMNS))
    return tl.trans(tl.sum(tl.sum(by_projection, 1), 2))


@Kernel
def measure(
    vector: tl.tensor, tiles: tl.tensor, probe: tl.tensor, sketch: tl.tensor, movement: tl.tensor, sums: tl.tensor
) -> None:
    """Update the sketch, and store each group's movement since the last call, and its RMS.

    `sums` gets the vector's approximate sum of squares, and then the sums of each tensor's movements and their squares.
    """
    start, numel, groups, exists, tensor = _tile(tiles, tl.program_id(0))
    directions = tl.load(probe + offsets_in_group(_ROWS))
    if is_aligned(vector + start, numel):
        projections = _project(load_tile(vector + start, numel, _ROWS, True), directions)
    else:
        projections = _project(load_tile(vector + start, numel, _ROWS, False), directions)
    stored = sketch + groups[:, None] * _SKETCH_SIZE + tl.arange(0, _SKETCH_SIZE)[None, :]
    change = projections - tl.load(stored, exists[:, None], 0.0)
    moved = _finite_or_zero(tl.sqrt(tl.sum(change * change, 1)))
    squares = tl.sum(projections * projections, 1)
    tl.debug_barrier()  # several threads may read a value, and one of them overwrites it
    tl.store(stored, projections, exists[:, None])
    tl.store(movement + 2 * groups, moved, exists)
    tl.store(movement + 2 * groups + 1, tl.sqrt(squares), exists)
    accumulate(sums, tl.sum(squares) * _GROUP_SIZE)
    accumulate(sums + 1 + 2 * tensor, tl.sum(moved))
    accumulate(sums + 2 + 2 * tensor, tl.sum(moved * moved))


@triton.jit
def _pack(phases: tl.tensor, bits: tl.constexpr) -> tl.tensor:
    """Return the codes of each column in the low bytes of one integer, shape [groups, columns]."""
    codes = low_bits_of_nearest_integer(tl.fma(phases, 1.0 * (1 << bits), -0.5), (1 << bits) - 1)
    return tl.sum(codes << (bits * tl.arange(0, _ROWS))[:, None, None], 0)


@Kernel
def encode(
    vector: tl.tensor,
    tiles: tl.tensor,
    table: tl.tensor,
    movement: tl.tensor,
    sums: tl.tensor,
    distances: tl.tensor,
    message_seed: tl.tensor,
    message_periods: tl.tensor,
    message_codes: tl.tensor,
    plane_bytes: tl.int64,
    seed: tl.int32,
    range_factor: tl.float32,
    resolution: tl.float32,
    is_synchronous: tl.int32,
    bits: tl.constexpr,
) -> None:
    """Choose the periods from the results of `measure`, and write the message."""
    # Begin with the tiles that `measure` has read last, which are still in the cache.
    start, numel, groups, exists, tensor = _tile(tiles, tl.num_programs(0) - 1 - tl.program_id(0))
    known, moved = tl.load(distances + groups, exists, 0.0), tl.load(movement + 2 * groups, exists, 0.0)
    typical = tl.load(sums + 2 + 2 * tensor).to(tl.float32) / tl.load(sums + 1 + 2 * tensor).to(tl.float32)
    if_idle = _finite_or_zero(typical) * _IDLE_MARGIN
    if is_synchronous != 0:
        moved = tl.where(moved > _JUMP * known, _JUMP_MARGIN * tl.maximum(moved, if_idle), moved)
    least = _finite_or_zero(tl.load(movement + 2 * groups + 1, exists, 0.0)) * resolution
    least = tl.maximum(least, tl.where(moved <= _IDLE_MOVEMENT * known, if_idle, 0.0))
    known = tl.maximum(known, moved)
    wanted = tl.minimum(tl.maximum(tl.maximum(known, least) * range_factor, _MIN_PERIOD), _MAX_PERIOD)
    period_bytes = (wanted.to(tl.int32, bitcast=True) >> _PERIOD_SHIFT) - _PERIOD_BIAS
    signs, dither, factor = _noise(table, seed)
    periods = _periods(period_bytes, factor)
    if is_aligned(vector + start, numel):
        words = _pack(_phases(load_tile(vector + start, numel, _ROWS, True), periods, signs, dither), bits)
    else:
        words = _pack(_phases(load_tile(vector + start, numel, _ROWS, False), periods, signs, dither), bits)
    for plane in tl.static_range(bits):
        addresses = _code_addresses(message_codes + plane * plane_bytes, groups)
        tl.store(addresses, (words >> (8 * plane)).to(tl.uint8), exists[:, None])
    tl.debug_barrier()  # as in `measure`
    tl.store(distances + groups, known, exists)
    tl.store(message_periods + groups, period_bytes.to(tl.uint8), exists)
    if tl.program_id(0) == 0:
        tl.store(message_seed, seed)


@triton.jit
def _add_statistics(
    statistics: tl.tensor,
    exists: tl.tensor,
    failed: tl.tensor,
    scores: tl.tensor,
    distances: tl.tensor,
    squares: tl.tensor,
    observed: tl.tensor,
) -> None:
    """Add a tile's `STATISTICS`, in a single reduction across the warps."""
    kinds = tl.arange(0, 8)
    kind = kinds[None, :]
    counts = tl.where(kind == 0, failed[:, None], (failed & (scores > _REPEATED_SCORE))[:, None])
    terms = tl.where(kind == 2, (scores > _STUCK_SCORE)[:, None], counts).to(tl.float32)
    terms = tl.where(kind == 3, (distances * distances)[:, None], terms)
    terms = tl.where(kind == 4, squares[:, None] * (1 / _GROUP_SIZE), terms)
    terms = tl.where(kind == 5, (observed * observed)[:, None] * _GROUP_SIZE, terms)
    totals = tl.sum(tl.where(exists[:, None], terms, 0.0), 0)
    tl.atomic_add(statistics + kinds, totals.to(tl.float64), kinds <= 5, sem="relaxed")


@triton.jit
def _merge_tile(
    source: tl.tensor,
    target: tl.tensor,
    numel: tl.tensor,
    words: tl.tensor,
    periods: tl.tensor,
    expected: tl.tensor,
    signs: tl.tensor,
    dither: tl.tensor,
    weight: tl.tensor,
    is_synchronous: tl.tensor,
    bits: tl.constexpr,
    aligned: tl.constexpr,
) -> tuple[tl.tensor, ...]:
    """Store the merged weights. Return which groups are in range, their RMS phase difference, and their squares."""
    values = load_tile(source, numel, _ROWS, aligned)
    squares = sum_by_group(values * values)
    step: tl.constexpr = 1 / (1 << bits)
    codes = (words[None, :, :] >> (bits * tl.arange(0, _ROWS))[:, None, None]) & ((1 << bits) - 1)
    offsets = tl.fma(codes.to(tl.float32), -step, _phases(values, periods, signs, dither)) - step / 2
    offsets -= nearest_integer(offsets)
    excesses = tl.maximum(tl.abs(offsets) - (step / 2 + _PHASE_TOLERANCE), 0.0, tl.PropagateNan.ALL)
    excess = sum_by_group(excesses) * (1 / _GROUP_SIZE)
    in_range = excess <= _NOISE_THRESHOLD * (0.5 - step / 2) * (0.5 - step / 2)
    spread = tl.where(in_range, tl.sqrt((excess + 2 * step) * excess), _OUT_OF_RANGE_SPREAD)
    factors = tl.where(in_range, periods * (-weight / _GROUP_SIZE), 0.0)
    if is_synchronous == 0:
        gain = tl.maximum(spread, expected) * spread * (12 / (_MIN_SIGNAL_TO_NOISE * step * step))
        factors *= tl.minimum(gain, 1.0)
    store_tile(target, numel, tl.fma(rotate(offsets) * signs, per_value(factors), values), aligned)
    return in_range, spread, squares


@Kernel
def merge(
    vector: tl.tensor,
    result: tl.tensor,
    tiles: tl.tensor,
    table: tl.tensor,
    distances: tl.tensor,
    scores: tl.tensor,
    out_of_range: tl.tensor,
    statistics: tl.tensor,
    message_seed: tl.tensor,
    message_periods: tl.tensor,
    message_codes: tl.tensor,
    plane_bytes: tl.int64,
    weight: tl.float32,
    is_synchronous: tl.int32,
    is_from_peer: tl.int32,
    bits: tl.constexpr,
) -> None:
    """Merge a message with `vector` into `result`. If it `is_from_peer`, also update the distances and the scores."""
    start, numel, groups, exists, _ = _tile(tiles, tl.program_id(0))
    words = tl.zeros((TILE_GROUPS, COLUMNS), tl.int32)
    for plane in tl.static_range(bits):
        addresses = _code_addresses(message_codes + plane * plane_bytes, groups)
        words |= tl.load(addresses, exists[:, None], 0).to(tl.int32) << (8 * plane)
    signs, dither, factor = _noise(table, tl.load(message_seed))
    periods = _periods(tl.load(message_periods + groups, exists, 0).to(tl.int32), factor)
    units = periods * (1 / _GROUP_SIZE**0.5)
    known, score = tl.load(distances + groups, exists, 0.0), tl.load(scores + groups, exists, 0.0)
    source, target = vector + start, result + start
    inputs = source, target, numel, words, periods, known / units, signs, dither, weight, is_synchronous
    if is_aligned(source, numel) & is_aligned(target, numel):
        in_range, spread, squares = _merge_tile(*inputs, bits, True)
    else:
        in_range, spread, squares = _merge_tile(*inputs, bits, False)
    failed, observed = ~in_range, spread * units
    known = tl.maximum(known + (1 - _DISTANCE_DECAY) * (observed - known), observed)
    score = tl.minimum(tl.maximum(tl.where(failed, score + _FAILURE_SCORE, score - 1), 0.0), _STUCK_SCORE + 1)
    tl.debug_barrier()  # as in `measure`
    if is_from_peer != 0:
        tl.store(distances + groups, known, exists)
        tl.store(scores + groups, score, exists)
    tl.store(out_of_range + groups, failed, exists)
    _add_statistics(statistics, exists, failed, score, known, squares, observed)
