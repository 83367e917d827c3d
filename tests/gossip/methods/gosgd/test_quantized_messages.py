"""Quantized messages between real workers in a single process."""

import pytest
import torch
from support.gossip_in_process import gossip_workers, make_model, push
from support.hosts import why_no_nixl
from support.push_sum import receive
from support.remote_objects import until
from torch import nn

import gosgd
from gosgd.gossip.communication.transports.remote.nixl import Agent
from gosgd.gossip.runtime.job import Job

INT8 = {"compress": "int8"}
MODULO = {"compress": "modulo"}
ROUNDED = [{"compress": "float16"}, {"compress": "bfloat16"}, INT8, MODULO]


@pytest.fixture
def workers():
    with gossip_workers() as start:
        yield start


@pytest.mark.parametrize("options", ROUNDED, ids=str)
def test_a_leaving_worker_hands_over_exact_weights(workers, options):
    heir, leaving = workers(*[options | {"blocks": 3}] * 2)
    expected = heir.flat.vector.lerp(leaving.flat.vector, 0.5)
    leaving.algorithm.try_to_leave(0)
    assert receive(heir.algorithm) == 3
    assert torch.equal(heir.flat.vector, expected)


@pytest.mark.parametrize("blocks", [1, 3, 8])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
def test_int8_error_is_bounded_for_parameters_and_zero_for_buffers(workers, dtype, blocks):
    sender, receiver = workers(*[INT8 | {"blocks": blocks, "slots": 8}] * 2, model=lambda: make_model(dtype))
    expected = receiver.flat.vector.lerp(sender.flat.vector, 1 / 3)
    random_state = torch.get_rng_state()
    push(sender, receiver)
    assert receive(receiver.algorithm) == blocks
    error = (receiver.flat.vector - expected).abs()
    step = sender.flat.vector.abs().max() / 126
    assert step / 20 < error.max() < step / 3 + 4 * torch.finfo(dtype).eps
    assert error[receiver.flat.parameter_size :].max() == 0
    assert torch.equal(torch.get_rng_state(), random_state)


@pytest.mark.parametrize("blocks", [1, 7])
def test_model_smaller_than_quantization_group_is_sent_losslessly(workers, blocks):
    options = INT8 | {"blocks": blocks, "slots": 8}
    sender, receiver = workers(options, options, model=lambda: nn.Linear(2, 1, bias=False))
    expected = receiver.flat.vector.lerp(sender.flat.vector, 1 / 3)
    push(sender, receiver)
    assert receive(receiver.algorithm) == blocks
    assert torch.equal(receiver.flat.vector, expected)


def test_receivers_share_one_int8_message(workers):
    sender, first, second = workers(*[INT8 | {"blocks": 3}] * 3)
    second.flat.vector.copy_(first.flat.vector)
    expected = first.flat.vector.lerp(sender.flat.vector, 1 / 4)
    push(sender, first, second)
    assert len({message.slot for peer in sender.queue.peers for message in peer.pending.values()}) == 3
    assert receive(first.algorithm) == receive(second.algorithm) == 3
    assert torch.equal(first.flat.vector, second.flat.vector)
    assert torch.allclose(first.flat.vector, expected, atol=0.01)


def test_int8_message_to_dead_worker_returns_to_sender(workers):
    sender, receiver = workers(*[INT8 | {"blocks": 3}] * 2)
    sent, mass = sender.flat.vector.clone(), sender.mass
    push(sender, receiver)
    sender.flat.vector.zero_()
    receiver.abandon()
    sender.algorithm.remove_dead()
    assert (sender.queue.counters.returned, sender.mass) == (1, mass)
    assert torch.allclose(sender.flat.vector, sent / 2, atol=0.025)


@pytest.mark.parametrize("options", [INT8, MODULO], ids=str)
def test_a_joining_worker_gets_exact_weights(workers, options):
    founder, _ = workers(options, options)
    joining = gosgd.GoSGD(make_model(), job=Job(2, 2, 2, founder.job.directory, supervised=True), **options)

    def let_the_founder_answer():
        founder.algorithm.poll(0)
        return False

    try:
        assert joining.start(interrupted=let_the_founder_answer)
        assert torch.equal(joining.flat.vector, founder.flat.vector)
    finally:
        joining.abandon()


def test_stats_report_bytes_and_message_distance_of_int8_message(workers):
    sender, receiver = workers(*[INT8 | {"blocks": 3}] * 2)
    flat = sender.flat
    distance = (flat.vector - receiver.flat.vector)[: flat.parameter_size].square().sum().item()
    push(sender, receiver)
    messages = sender.queue.peers[0].pending.values()
    nbytes = sum(sender.transport.slot(sender.me, message.slot_descriptor).nbytes for message in messages)
    receiver.algorithm.receive()
    stats = receiver.stats()
    assert stats["merged_bytes"] == nbytes < 0.4 * flat.vector.nbytes
    spec = sender.options.message_spec(flat.dimension, torch.float32, flat.dimension - flat.parameter_size)
    assert spec.message_bytes() == nbytes
    assert stats["message_distance"] == pytest.approx(distance, rel=0.15)


@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.parametrize(
    ("model", "padding"), [(make_model, 0), (lambda: nn.Linear(2, 1, bias=False), 4)], ids=["buffers", "empty block"]
)
@pytest.mark.parametrize(("options", "tolerance"), [(INT8, 0.015), (MODULO, 1.5)], ids=["int8", "modulo"])
@pytest.mark.slow
def test_network_transfer_size_equals_message_size(workers, monkeypatch, model, padding, options, tolerance):
    monkeypatch.setenv("UCX_TLS", "tcp")
    sender, receiver = workers(*[options | {"blocks": 7, "slots": 7}] * 2, model=model, own_hosts=True)
    until(lambda: sender.algorithm.discover() or sender.queue.available(0))
    until(lambda: all(sender.transport.slot_word(slot, False, receiver.me) is not None for slot in range(7)))
    receiver.flat.vector.lerp_(sender.flat.vector, 0.5)
    sizes, read = [], Agent.read

    def counted_read(agent, name, destination, address, size, device):
        sizes.append(size)
        return read(agent, name, destination, address, size, device)

    monkeypatch.setattr(Agent, "read", counted_read)
    expected = receiver.flat.vector.lerp(sender.flat.vector, 1 / 3)
    mass = receiver.mass + sum(mass // 2 for mass in sender.algorithm.masses)
    push(sender, receiver)

    def has_arrived():
        for worker in (sender, receiver):
            worker.algorithm.poll(0)
        return receiver.mass == mass

    until(has_arrived)
    assert sum(sizes) == sender.transport.spec.message_bytes() + padding
    assert torch.allclose(receiver.flat.vector, expected, atol=tolerance)
