"""The arithmetic of `async_diloco`, compared with its formula in NumPy."""

import itertools

import numpy as np
import pytest
import torch
from support.device_members import gpu
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.gossip.diloco import base_weights, sign_compression
from gosgd.gossip.diloco.base_weights import BaseWeights
from gosgd.gossip.diloco.packets import Header, round_bytes, split_into_blocks
from gosgd.gossip.diloco.period import BlockSchedule

DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.skipif(not gpu(), reason="no GPU here"))]
PARAMETERS = 9 * 4096 + 80


def random_vector(seed, length=PARAMETERS):
    return torch.randn(length, generator=torch.Generator().manual_seed(seed))


def bfloat16(values):
    return torch.from_numpy(values).bfloat16().double().numpy()


def signs_and_scales(values):
    """Groups of 512; the last 80 values are 8 groups of 10."""
    groups = [*np.split(values[:-80], 72), *np.split(values[-80:], 8)]
    return np.concatenate([np.copysign(bfloat16(np.abs(group).mean(keepdims=True)), group) for group in groups])


def packets_of(base, header):
    packets = [base.make_packet(block, header) for block in range(len(base.blocks))]
    if base.vector.is_cuda:
        torch.cuda.synchronize()
    return packets


def add_all(base, packets):
    for block, packet in enumerate(packets):
        base.add(block, packet)


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(
    ("outer_lr", "momentum", "feedback", "planes"), [(1, 0, 1, 1), (1, 0.5, 0.5, 1), (0.7, 0.9, 1, 2)]
)
def test_packets_follow_the_formula(monkeypatch, device, outer_lr, momentum, feedback, planes):
    monkeypatch.setattr(sign_compression, "_CPU_PIECE", 4096)
    weights = random_vector(0).to(device)
    base = BaseWeights(weights, PARAMETERS, outer_lr, momentum, feedback)
    b, m, e = weights.double().cpu().numpy(), 0.0, 0.0
    for period in range(1, 4):
        weights += random_vector(period).to(device)
        d = (weights - base.vector).double().cpu().numpy()
        add_all(base, packets_of(base, Header(0.25, planes, False)))
        m = momentum * m + d
        u = e + outer_lr * (d + momentum * m)
        for _ in range(planes):
            p = signs_and_scales(u)
            b, u = b + p / 4, u - p
        m, e = bfloat16(m), bfloat16(feedback * u)
        # A value next to 0 may get the other sign, and a scale the next number of bfloat16.
        assert np.mean(np.abs(base.vector.cpu().numpy() - b) > 1e-5) < 0.02
        assert torch.equal(weights, base.vector)


def test_error_feedback_delivers_a_constant_update_whose_signs_alone_would_not():
    weights = torch.zeros(PARAMETERS)
    base = BaseWeights(weights, PARAMETERS, 1.0, 0.0)
    update = random_vector(1)
    for _ in range(40):
        weights += update
        add_all(base, packets_of(base, Header(1.0, 1, False)))
    assert (base.vector / 40 - update).norm() < 0.2 * update.norm()
    assert (signs_and_scales(update.double().numpy()) - update.numpy()).std() > 0.55


def test_the_base_does_not_depend_on_the_order_of_packets_and_progress_stays_in_the_weights():
    def worker(seed):
        weights = random_vector(0)
        base = BaseWeights(weights, PARAMETERS, 1.0, 0.0)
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
def test_what_the_weights_round_away_is_not_sent_back(dtype):
    sender = torch.ones(64)
    sent = BaseWeights(sender, 64, 1.0, 0.0)
    sender += 2**-12
    (packet,) = packets_of(sent, Header(1.0, 1, False))
    weights = torch.ones(64, dtype=dtype)
    base = BaseWeights(weights, 64, 1.0, 0.0)
    for _ in range(64):
        base.add(0, packet)
        add_all(base, packets_of(base, Header(1.0, 1, False)))
    assert torch.equal(weights, torch.full_like(weights, 1 + 2**-6))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_compiled_addition_gives_the_same_bits(monkeypatch, caplog):
    size = 8 * 2**16 + 80
    results = []
    for after in (2**60, 0):
        monkeypatch.setattr(base_weights, "PAYS_OFF", after)
        weights = random_vector(0, size)
        base = BaseWeights(weights, size, 1.0, 0.0)
        for share in (1 / 3, 1 / 2):
            weights += random_vector(1, size)
            add_all(base, packets_of(base, Header(share, 2, False)))
        results.append(torch.stack([weights, base.vector]))
    assert torch.equal(*results)
    assert "is not compiled" not in caplog.text


def test_a_variance_that_all_workers_lower_at_once_stays_positive():
    workers = [torch.ones(32) for _ in range(4)]
    bases = [BaseWeights(weights, 16, 1.0, 0.9) for weights in workers]
    for weights in workers:
        weights[16:] = 0.01
    for sender in bases:
        packets = packets_of(sender, Header(0.25, 1, False))
        for base in bases:
            add_all(base, packets)
    assert all(weights[16:].min() > 0.009 for weights in workers)


def test_a_copy_of_the_base_replaces_base_and_weights():
    source = BaseWeights(random_vector(1, PARAMETERS + 48), PARAMETERS, 1.0, 0.5)
    weights = torch.full((PARAMETERS + 48,), torch.nan)
    target = BaseWeights(weights, PARAMETERS, 1.0, 0.5)
    packets_of(target, Header(1.0, 1, False))
    for block in range(len(source.blocks)):
        target.load_block(block, source.copy_block(block))
    add_all(target, packets_of(target, Header(1.0, 1, False)))
    assert torch.equal(weights, source.vector)


def test_no_operation_reads_a_value_on_the_host():
    names = set()

    class Recording(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, arguments=(), options=None):
            names.add(function.overloadpacket.__name__)
            assert not {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & set(function.tags)
            return function(*arguments, **options or {})

    base = BaseWeights(random_vector(0, PARAMETERS + 16), PARAMETERS, 0.8, 0.5)
    with Recording():
        add_all(base, packets_of(base, Header(0.5, 2, False)))
        base.load_block(0, base.copy_block(0))
    assert "bitwise_left_shift" in names


@pytest.mark.parametrize(("parameters", "buffers", "count"), [(8, 0, 1), (100_000, 48, 8), (124_440_000, 0, 16)])
def test_blocks_cover_the_vector(parameters, buffers, count):
    blocks = split_into_blocks(parameters, buffers)
    parts = [block.parameters for block in blocks] + [block.buffers for block in blocks]
    assert len(blocks) == count
    assert [0, *(part.stop for part in parts)] == [*(part.start for part in parts), parameters + buffers]


def test_a_parameter_takes_little_more_than_one_bit():
    assert 8 * round_bytes(split_into_blocks(10**6, 0), 1, torch.float32) / 10**6 == pytest.approx(1.03, abs=0.005)


@pytest.mark.parametrize("period", [1, 3, 10, 40])
def test_every_block_is_due_once_in_a_period_and_the_steps_share_them_evenly(period):
    schedule = BlockSchedule(8, rank=1, workers=4)
    due = [schedule.after_step(period) for _ in range(30 * period)]
    assert all(29 <= sum(blocks.count(block) for blocks in due) <= 30 for block in range(8))
    assert max(map(len, due)) == -(-8 // period)
