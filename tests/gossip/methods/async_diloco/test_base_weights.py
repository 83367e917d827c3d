"""The arithmetic of `async_diloco`, compared with its formula in NumPy."""

import functools
import hashlib
import itertools

import numpy as np
import pytest
import torch
from scipy.linalg import hadamard
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.gossip.compression import rotated_sign
from gosgd.gossip.methods.async_diloco import host_vector
from gosgd.gossip.methods.async_diloco.base_weights import BaseWeights
from gosgd.gossip.methods.async_diloco.matrices import declared_matrices
from gosgd.gossip.methods.async_diloco.outer_step import OuterRule, OuterStep
from gosgd.gossip.methods.async_diloco.packets import (
    Header,
    Matrix,
    round_bytes,
    split_into_blocks,
    split_large_matrices,
)
from gosgd.gossip.methods.async_diloco.period import BlockSchedule
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.orthogonalization import make_orthogonal

DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]
PARAMETERS = 9 * 4096 + 80
MATRICES = [Matrix(512, 32, 96), Matrix(8192, 128, 32)]
PLAIN, ORTHOGONAL = OuterRule(), OuterRule(0.7, 0.5, orthogonalize=True)


def random_vector(seed, length=PARAMETERS):
    return torch.randn(length, generator=torch.Generator().manual_seed(seed))


def bfloat16(values):
    return torch.tensor(values).bfloat16().double().numpy()


def groups_of(values):
    """Split into quantization groups of 512 values. The last 80 values form one group of 64 and two of 8."""
    return np.split(values, [*range(512, PARAMETERS, 512), PARAMETERS - 16, PARAMETERS - 8])


@functools.cache
def orthonormal_hadamard(size):
    return hadamard(size) / size**0.5


def one_plane(group, rotation):
    flips = 1 - 2.0 * (np.frombuffer(hashlib.shake_128(b"gosgd").digest(4096), np.uint8)[rotation:][: len(group)] % 2)
    rotated = orthonormal_hadamard(len(group)) @ (flips * group)
    if np.abs(rotated).sum() <= np.abs(group).sum():
        return np.copysign(bfloat16(np.abs(group).mean()), group)
    return flips * (orthonormal_hadamard(len(group)) @ np.copysign(bfloat16(np.abs(rotated).mean()), rotated))


def compressed(group, rotation, planes):
    sent = np.zeros_like(group)
    for plane in range(planes):
        sent += one_plane(group - sent, rotation + plane)
    return sent


def orthogonal(matrix):
    """Orthogonalize a matrix by applying Muon's Newton-Schulz polynomial to each singular value."""
    left, values, right = np.linalg.svd(matrix, full_matrices=False)
    norm = np.linalg.norm(values)
    values /= norm
    for _ in range(5):
        values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
    factor = (left * values) @ right
    return factor * min(norm**2 / (factor * matrix).sum(), 2 * norm / np.linalg.norm(factor))


def packets_of(base, header, rule=PLAIN):
    packets = [base.make_packet(block, header, rule) for block in range(len(base.blocks))]
    if base.vector.is_cuda:
        torch.cuda.synchronize()
    return packets


def add_all(base, packets):
    for block, packet in enumerate(packets):
        base.add(block, packet)


@pytest.mark.slow
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(
    ("rule", "planes"),
    [(PLAIN, 1), (OuterRule(1, 0.5, 0.5), 1), (OuterRule(0.7, 0.9), 2), (ORTHOGONAL, 1), (ORTHOGONAL, 2)],
)
def test_compressed_updates_match_numpy_reference(monkeypatch, device, rule, planes):
    monkeypatch.setattr(rotated_sign, "_CPU_CHUNK_NUMEL", 2048)
    weights = random_vector(0).to(device)
    base = BaseWeights(weights, PARAMETERS, MATRICES)
    hidden = np.zeros(PARAMETERS, bool)
    m = e = 0.0
    for period in range(1, 4):
        before = base.vector.double().cpu().numpy()
        weights += random_vector(period).to(device)
        d = (weights - base.vector).double().cpu().numpy()
        add_all(base, packets_of(base, Header(0.25, planes, False, rotation=7 * period), rule))
        for start, rows, columns in MATRICES if rule.orthogonalize else ():
            part = slice(start, start + rows * columns)
            hidden[part] = True
            d[part] = orthogonal(d[part].reshape(rows, columns)).flatten()
        m = rule.momentum * m + d
        step = rule.lr * (d + rule.momentum * m)
        u = e + (np.where(hidden, step / {1: 0.63662, 2: 0.86795}[planes], d) if rule.orthogonalize else step)
        p = np.concatenate([compressed(group, 7 * period, planes) for group in groups_of(u)])
        sent = 4 * (base.vector.cpu().numpy() - before)
        # Rounding may flip the sign of a value near 0, or move a scale to the adjacent bfloat16 value.
        close = [np.linalg.norm(error) < 0.01 * len(error) ** 0.5 for error in groups_of(sent - p)]
        assert np.mean(close) > (0.9 if device == "cpu" else 0.8)
        m, e = bfloat16(m), bfloat16(rule.error_feedback * (u - sent) * ~hidden)
        assert torch.equal(weights, base.vector)


def test_cpu_and_gpu_decompression_paths_are_bitwise_identical():
    bases = [BaseWeights(torch.zeros(PARAMETERS), PARAMETERS) for _ in range(2)]
    bases[1]._compression.skips_unrotated_groups = False
    weights = torch.zeros(PARAMETERS)
    sender = BaseWeights(weights, PARAMETERS)
    weights += random_vector(1)
    packets = packets_of(sender, Header(0.25, 2, False))
    for base in bases:
        add_all(base, packets)
    assert torch.equal(bases[0].vector, bases[1].vector) and bases[0].vector.any()


@pytest.mark.parametrize("large", [1, 2, 5, 40, 512])
def test_compressing_sparse_update_has_relative_squared_error_below_one_half(large):
    weights = torch.zeros(PARAMETERS)
    base = BaseWeights(weights, PARAMETERS)
    update = random_vector(1) * torch.where(torch.arange(PARAMETERS) % 512 < large, 1e4, 1.0)
    weights += update
    add_all(base, packets_of(base, Header(1.0, 1, False)))
    assert (base.vector - update).square().sum() < 0.5 * update.square().sum()


def test_compressed_updates_lag_by_under_two_sync_periods_with_error_feedback():
    weights = torch.zeros(PARAMETERS)
    base = BaseWeights(weights, PARAMETERS)
    update = random_vector(1) ** 5
    for period in range(40):
        weights += update
        add_all(base, packets_of(base, Header(1.0, 1, False, rotation=period)))
    assert (base.vector - 40 * update).norm() < 2 * update.norm()


def test_orthogonalization_selects_conv_and_lora_weights_but_not_embedding_or_head():
    layers = {
        "embedding": nn.Embedding(8, 4),
        "kernel": nn.Conv2d(4, 8, 3, groups=2).to(memory_format=torch.channels_last),
        "frozen": nn.Linear(4, 4).requires_grad_(False),
        "lora_A": nn.Linear(16, 2, bias=False),
        "one_row": nn.Linear(16, 1),
        "output": nn.Linear(4, 4),
    }
    flat = FlatParameters(nn.ModuleDict(layers))
    kernel, lora = (matrix.of(flat.vector) for matrix in declared_matrices(flat))
    assert torch.equal(kernel, layers["kernel"].weight.permute(0, 2, 3, 1).flatten(1))
    assert torch.equal(lora, layers["lora_A"].weight)


def test_a_block_orthogonalizes_the_whole_rows_that_it_has_of_a_matrix():
    values = random_vector(1)[:100]
    expected = values.clone()
    make_orthogonal(expected[5:95].view(1, 9, 10))
    step = OuterStep(slice(25, 125), [Matrix(0, 20, 10)], values.device)
    with step.applied_to(values, OuterRule(orthogonalize=True), 1.0):
        assert torch.equal(values, expected)


@pytest.mark.parametrize("size", [0.0, 1e-15, 1e12])
def test_orthogonalized_update_keeps_its_magnitude_along_original_direction(size):
    weights = torch.zeros(PARAMETERS)
    base = BaseWeights(weights, PARAMETERS, MATRICES)
    weights += size * random_vector(1)
    add_all(base, packets_of(base, Header(1.0, 1, False), OuterRule(orthogonalize=True)))
    sent, progress = (MATRICES[0].of(vector).double() for vector in (base.vector, random_vector(1)))
    assert float((sent * progress).sum() / progress.square().sum()) == pytest.approx(size, rel=0.05, abs=0)


def test_orthogonalization_boosts_small_singular_values_and_caps_norm_at_2x():
    weights = torch.zeros(PARAMETERS)
    base = BaseWeights(weights, PARAMETERS, MATRICES)
    MATRICES[0].of(weights).diagonal().fill_(0.03)[0] = 1.0
    left, right = (torch.linalg.qr(random_vector(size, size**2).view(size, size)).Q for size in (32, 96))
    progress = MATRICES[0].of(weights).copy_(left @ MATRICES[0].of(weights) @ right).clone()
    add_all(base, packets_of(base, Header(1.0, 2, False), OuterRule(orthogonalize=True)))
    strong, *weak = (left.T @ MATRICES[0].of(base.vector) @ right.T).diagonal()
    assert torch.stack(weak).min() > 0.5 * strong
    assert float(torch.stack([strong, *weak]).norm() / progress.norm()) == pytest.approx(2, rel=0.05)


def test_pinned_memory_chunks_waste_under_2_percent_on_power_of_two_padding():
    lengths = host_vector.pinned_chunk_sizes(1_100_000_000 // 16)
    assert sum(lengths) == 1_100_000_000 // 16
    assert sum(1 << (length - 1).bit_length() for length in lengths) < 1.02 * sum(lengths)


def test_applying_peer_updates_is_order_independent_and_keeps_local_progress():
    def worker(seed):
        weights = random_vector(0)
        base = BaseWeights(weights, PARAMETERS)
        weights += random_vector(seed)
        return weights, base

    rounds = [packets_of(worker(seed)[1], Header(1 / 3, 1, False)) for seed in (1, 2, 3)]
    bases = []
    for order in itertools.permutations(rounds):
        weights, base = worker(4)
        for packets in order:
            add_all(base, packets)
        torch.testing.assert_close(weights - base.vector, random_vector(4))
        bases.append(base.vector)
    torch.testing.assert_close(torch.stack(bases), bases[0].expand(6, -1), rtol=0, atol=1e-6)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_low_precision_rounding_error_is_not_sent_as_an_update(dtype):
    sender = torch.ones(64)
    sent = BaseWeights(sender, 64)
    sender += 2**-12
    (packet,) = packets_of(sent, Header(1.0, 1, False))
    weights = torch.ones(64, dtype=dtype)
    base = BaseWeights(weights, 64)
    for _ in range(64):
        base.add(0, packet)
        add_all(base, packets_of(base, Header(1.0, 1, False)))
    assert torch.equal(weights, torch.full_like(weights, 1 + 2**-6))


def test_running_variance_stays_positive_when_all_workers_lower_it():
    workers = [torch.ones(32) for _ in range(4)]
    bases = [BaseWeights(weights, 16) for weights in workers]
    for weights in workers:
        weights[16:] = 0.01
    for sender in bases:
        packets = packets_of(sender, Header(0.25, 1, False), OuterRule(momentum=0.9))
        for base in bases:
            add_all(base, packets)
    assert all(weights[16:].min() > 0.009 for weights in workers)


def test_loading_peer_weights_overwrites_global_and_local_weights():
    source = BaseWeights(random_vector(1, PARAMETERS + 48), PARAMETERS)
    weights = torch.full((PARAMETERS + 48,), torch.nan)
    target = BaseWeights(weights, PARAMETERS)
    packets_of(target, Header(1.0, 1, False), OuterRule(momentum=0.5))
    for block in range(len(source.blocks)):
        target.load_block(block, source.copy_block(block))
    add_all(target, packets_of(target, Header(1.0, 1, False), OuterRule(momentum=0.5)))
    assert torch.equal(weights, source.vector)


@pytest.mark.parametrize("rule", [OuterRule(0.8, 0.5), ORTHOGONAL])
def test_outer_step_needs_no_host_device_sync(rule):
    names = set()

    class Recording(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, arguments=(), options=None):
            names.add(function.overloadpacket.__name__)
            assert not {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & set(function.tags)
            return function(*arguments, **options or {})

    base = BaseWeights(random_vector(0, PARAMETERS + 16), PARAMETERS, MATRICES)
    base._compression.skips_unrotated_groups = False  # as on a GPU
    with Recording():
        add_all(base, packets_of(base, Header(0.5, 2, False), rule))
        base.load_block(0, base.copy_block(0))
    assert "bmm" in names


@pytest.mark.parametrize(("parameters", "buffers", "count"), [(8, 0, 1), (100_000, 48, 8), (124_440_000, 0, 16)])
def test_blocks_partition_flat_weight_vector_without_gaps_or_overlap(parameters, buffers, count):
    blocks = split_into_blocks(parameters, buffers)
    parts = [block.parameters for block in blocks] + [block.buffers for block in blocks]
    assert len(blocks) == count
    assert [0, *(part.stop for part in parts)] == [*(part.start for part in parts), parameters + buffers]


@pytest.mark.parametrize(
    "shapes",
    [
        [(1001, 101)],
        [(33, 7), (300, 100), (64, 64), (2, 30_000)],
        [(100, 100)] * 10,
        [(8, 8), (160, 100)] * 5 + [(8, 8)],
    ],
)
def test_blocks_align_with_matrices_and_split_large_matrix_by_rows(shapes):
    starts = [*itertools.accumulate((-(-rows * columns // 8) * 8 for rows, columns in shapes), initial=64)]
    matrices = [
        *split_large_matrices([Matrix(start, *shape) for start, shape in zip(starts, shapes, strict=False)], starts[-1])
    ]
    blocks = [block.parameters for block in split_into_blocks(starts[-1], 0, matrices)]
    assert sum(matrix.stop - matrix.start for matrix in matrices) == sum(rows * columns for rows, columns in shapes)
    assert all(any(block.start <= one.start and one.stop <= block.stop for block in blocks) for one in matrices)
    assert all(block.start % 8 == 0 and block.stop - block.start > starts[-1] / 32 for block in blocks)
    assert len(blocks) >= 3


def test_compression_uses_about_one_bit_per_parameter():
    assert 8 * round_bytes(split_into_blocks(10**6, 0), 1, torch.float32) / 10**6 == pytest.approx(1.03, abs=0.005)


@pytest.mark.parametrize("period", [1, 3, 10, 40])
def test_each_weight_block_is_sent_once_per_sync_period_at_even_intervals(period):
    schedule = BlockSchedule([100] * 8, rank=1, workers=4)
    due = [schedule.after_step(period) for _ in range(30 * period)]
    assert all(29 <= sum(blocks.count(block) for blocks in due) <= 30 for block in range(8))
    assert max(map(len, due)) == -(-8 // period)


def test_schedule_spaces_sends_in_proportion_to_block_size():
    schedule = BlockSchedule([1, 6, 3], rank=0, workers=2)
    due = {step: blocks for step in range(1, 21) if (blocks := schedule.after_step(10))}
    assert due == {1: [1], 7: [2], 10: [0], 11: [1], 17: [2], 20: [0]}
