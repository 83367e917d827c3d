"""Quantized messages between real workers in a single process."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.hosts import KEY, why_no_nixl
from support.remote_objects import until
from torch import nn
from torch.distributed import HashStore

import gosgd
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.remote.nixl import Agent
from gosgd.gossip.methods.gosgd import leaving as joining_and_leaving
from gosgd.gossip.methods.gosgd import receiving
from gosgd.gossip.runtime.job import Job

INT8 = {"wire_dtype": "int8"}
ROUNDED = ["float16", "bfloat16", "int8"]


def make_model(dtype=torch.float32):
    """A model with buffers, in which no length is a multiple of 64."""
    return nn.Sequential(nn.Linear(37, 50), nn.BatchNorm1d(50), nn.Linear(50, 3)).to(dtype)


@pytest.fixture
def workers():
    """Start a worker for each set of options, and give them different weights."""
    directories = []
    made = []
    torch.manual_seed(0)

    def start(*options, model=make_model, own_hosts=False):
        count, store = len(options), HashStore()
        directories.extend(ShmDirectory.create(count + 1, count) for _ in range(count if own_hosts else 1))
        if own_hosts:
            ranks = tuple((rank,) for rank in range(count))
            hosts = [Hosts(store, KEY, "job", ranks, own) for own in ranks]
            jobs = [Job(rank, count, 0, directories[rank], supervised=True, hosts=hosts[rank]) for rank in range(count)]
        else:
            jobs = [Job(rank, count, rank, directories[0], supervised=True) for rank in range(count)]
        made.extend(gosgd.GoSGD(model(), job=job, **own) for job, own in zip(jobs, options, strict=True))
        with ThreadPoolExecutor(len(made)) as pool:
            [*pool.map(lambda worker: worker.start(), made)]
        for worker in made:
            worker.queue.discover()
            worker.flat.vector.normal_()
        return made

    yield start
    for worker in made:
        worker.abandon()
    for directory in directories:
        directory.remove()


@pytest.mark.parametrize("wire_dtype", ROUNDED)
def test_a_leaving_worker_hands_over_exact_weights(workers, wire_dtype):
    heir, leaving = workers(*[{"wire_dtype": wire_dtype, "blocks": 3}] * 2)
    expected = heir.flat.vector.lerp(leaving.flat.vector, 0.5)
    joining_and_leaving.leave(leaving.queue, 0)
    assert heir.queue.poll() == 3
    assert torch.equal(heir.flat.vector, expected)


def push(sender, *receivers):
    """Send all blocks, with half of the mass if there is one receiver; several receivers share the slots."""
    copies = {}
    for block, mass in enumerate([*sender.queue.masses]):
        for receiver in receivers:
            peer = next(peer for peer in sender.queue.peers if peer.member == receiver.me)
            assert sender.queue.push(peer, mass // (len(receivers) + 1), 0, block, copies)


@pytest.mark.parametrize("blocks", [1, 3, 8])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
def test_int8_error_is_bounded_for_parameters_and_zero_for_buffers(workers, dtype, blocks):
    sender, receiver = workers(*[INT8 | {"blocks": blocks, "slots": 8}] * 2, model=lambda: make_model(dtype))
    expected = receiver.flat.vector.lerp(sender.flat.vector, 1 / 3)
    random_state = torch.get_rng_state()
    push(sender, receiver)
    assert receiver.queue.poll() == blocks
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
    assert receiver.queue.poll() == blocks
    assert torch.equal(receiver.flat.vector, expected)


def test_receivers_share_one_int8_message_regardless_of_their_own_message_dtype(workers):
    sender, first, second = workers(INT8 | {"blocks": 3}, INT8 | {"blocks": 3}, {"blocks": 3})
    second.flat.vector.copy_(first.flat.vector)
    expected = first.flat.vector.lerp(sender.flat.vector, 1 / 4)
    push(sender, first, second)
    assert len({message.slot for peer in sender.queue.peers for message in peer.pending.values()}) == 3
    assert first.queue.poll() == second.queue.poll() == 3
    assert torch.equal(first.flat.vector, second.flat.vector)
    assert torch.allclose(first.flat.vector, expected, atol=0.01)


def test_int8_message_to_dead_worker_returns_to_sender(workers):
    sender, receiver = workers(*[INT8 | {"blocks": 3}] * 2)
    sent, mass = sender.flat.vector.clone(), sender.mass
    push(sender, receiver)
    sender.flat.vector.zero_()
    receiver.abandon()
    sender.queue.remove_dead()
    assert (sender.queue.counters.returned, sender.mass) == (1, mass)
    assert torch.allclose(sender.flat.vector, sent / 2, atol=0.025)


def test_a_joining_worker_gets_exact_weights_although_others_get_int8(workers):
    founder, _ = workers(INT8, INT8)
    joining = gosgd.GoSGD(make_model(), job=Job(2, 2, 2, founder.job.directory, supervised=True), **INT8)

    def let_the_founder_answer():
        receiving.poll(founder.queue, 0)
        return False

    try:
        assert joining.start(interrupted=let_the_founder_answer)
        assert torch.equal(joining.flat.vector, founder.flat.vector)
    finally:
        joining.abandon()


def test_stats_report_bytes_and_consensus_estimate_of_int8_message(workers):
    sender, receiver = workers(*[INT8 | {"blocks": 3}] * 2)
    flat = sender.flat
    distance = (flat.vector - receiver.flat.vector)[: flat.parameter_size].square().sum().item()
    push(sender, receiver)
    messages = sender.queue.peers[0].pending.values()
    nbytes = sum(sender.transport.slot(sender.me, message.slot_descriptor).nbytes for message in messages)
    receiver.queue.poll()
    stats = receiver.stats()
    assert stats["merged_bytes"] == nbytes < 0.4 * flat.vector.nbytes
    assert sender.options.message_bytes(flat.dimension, torch.float32, flat.dimension - flat.parameter_size) == nbytes
    assert stats["message_distance"] == pytest.approx(distance, rel=0.15)
    assert stats["consensus_estimate"] == pytest.approx(distance / 2, rel=0.15)


@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.parametrize(
    ("model", "padding"), [(make_model, 0), (lambda: nn.Linear(2, 1, bias=False), 4)], ids=["buffers", "empty block"]
)
def test_network_transfer_size_equals_int8_message_size(workers, monkeypatch, model, padding):
    monkeypatch.setenv("UCX_TLS", "tcp")
    sender, receiver = workers(*[INT8 | {"blocks": 7, "slots": 7}] * 2, model=model, own_hosts=True)
    until(lambda: sender.queue.discover() or sender.queue.available(0))
    until(lambda: all(sender.transport.slot_word(slot, False, receiver.me) is not None for slot in range(7)))
    sizes, read = [], Agent.read

    def counted_read(agent, name, destination, address, size, device):
        sizes.append(size)
        return read(agent, name, destination, address, size, device)

    monkeypatch.setattr(Agent, "read", counted_read)
    expected = receiver.flat.vector.lerp(sender.flat.vector, 1 / 3)
    mass = receiver.mass + sum(mass // 2 for mass in sender.queue.masses)
    push(sender, receiver)

    def has_arrived():
        for worker in (sender, receiver):
            receiving.poll(worker.queue, 0)
        return receiver.mass == mass

    until(has_arrived)
    assert sum(sizes) == sender.transport.spec.message_bytes() + padding
    assert torch.allclose(receiver.flat.vector, expected, atol=0.015)
