"""`p2p` on real processes that step in an order set by the test, and its wire format."""

import re
import signal
from pathlib import Path

import numpy as np
import pytest
import torch
from support import peer_rules
from support.peer_rules import Echo, Flood, Mistaken
from support.remote_objects import RemoteError, until
from support.workers import Worker

import gosgd
from gosgd.gossip.communication.transports.vector_layout import VectorSpec, with_length
from gosgd.gossip.methods.p2p import records
from gosgd.gossip.methods.p2p.memory_pool import MemoryPool
from gosgd.gossip.methods.p2p.options import slot_bytes
from gosgd.gossip.methods.p2p.working_copy import WorkingCopy
from gosgd.gossip.rules.peer_rule import PeerMessage
from gosgd.gossip.weights.flat_parameters import FlatParameters

CPU = torch.device("cpu")


class RuleWorker(Worker):
    def state(self, key):
        return self.exchange.state_dict()["rule"]["state"][key]

    def tick(self, count=1):
        for _ in range(count):
            self.exchange.step()
        return True

    def diverge(self):
        self.exchange.flat.vector[5] = torch.nan  # not an element that is checked in every step
        self.exchange.step()


def started(team, workers, kind="mlp", model=None, **options):
    job = team("p2p", workers, options, worker=RuleWorker, kind=kind, model=model)
    job.ask("start")
    return job


def large_model():
    return torch.nn.Linear(1000, 1100)


def test_fields_keep_their_values_and_types():
    tensors = {
        "mask": torch.tensor([True, False, True]),
        "scalar": torch.tensor(1.5, dtype=torch.float64),
        "empty": torch.zeros(0, 3),
        "nested": [torch.arange(6).view(2, 3).T, {3: torch.ones(4, dtype=torch.bfloat16)[::4]}],
    }
    plain = {"none": None, "tuple": (1, "é", b"\0"), "large": 2**70, "float": float("inf")}
    record = bytearray(b"".join(records.encode(records.Kind.MESSAGE, tensors | plain, CPU)))
    _, fields = records.decode(record, CPU)
    torch.testing.assert_close({name: fields.pop(name) for name in tensors}, tensors, rtol=0, atol=0)
    assert fields == plain
    assert not hasattr(PeerMessage(0, fields), "mask")


def test_memory_is_reused_only_after_the_last_view_is_gone():
    pool = MemoryPool(1 << 16)
    view = torch.frombuffer(pool.take(1 << 16), dtype=torch.float32)[:4].detach()
    address = view.data_ptr()
    assert pool.take(1 << 16).ctypes.data != address
    del view
    assert pool.take(1 << 16).ctypes.data == address


def test_later_hooks_do_not_change_weights_that_a_rule_has_kept():
    model = torch.nn.ParameterList([torch.zeros(5001), torch.zeros(3)])
    flat, kept = FlatParameters(model), []
    copy = WorkingCopy(flat, MemoryPool(flat.vector.nbytes))
    copy.apply(lambda weights: weights.add_(1))
    copy.apply(lambda weights: kept.append(weights[-2:].numpy()) or weights)
    copy.apply(lambda weights: weights.add_(1))
    copy.apply(lambda weights: kept.append(weights * 2) or kept[-1])
    copy.apply(lambda weights: weights.data.add_(1))
    copy.write_back()
    assert [set(values.tolist()) for values in (*kept, *model)] == [{1}, {4}, {5}, {5}]


def test_fragment_length_of_a_billion_parameters_fits_its_descriptor():
    size = slot_bytes(4 * 10**9)
    descriptor = with_length(3, size - 1000, size)
    slot = VectorSpec(10**9, slot_bytes=size).decode(torch.empty(size, device="meta"), descriptor)
    assert descriptor < 2**64 and size - 1000 <= len(slot) < size


@pytest.mark.parametrize("model", [None, pytest.param(large_model, marks=pytest.mark.slow)])
def test_request_and_reply_average_parameters_and_buffers(team, model):
    job = started(team, 2, "batch_norm", model)
    job.ask("perturb")
    mean = job.vectors().mean(0)
    first, second = job.workers
    first.ask("tick")
    second.ask("answer_messages")
    first.ask("answer_messages")
    for vector in job.vectors():
        for span in (slice(48), slice(-32, -16)):
            np.testing.assert_allclose(vector[span], mean[span], atol=1e-6)
    np.testing.assert_allclose(job.last(job.ask("close")).ask("vector"), mean, atol=1e-6)


@pytest.mark.parametrize("rule", [gosgd.AdPsgd, pytest.param(Echo, marks=pytest.mark.slow)])
def test_final_model_is_the_mean_although_messages_are_in_flight(team, rule):
    job = started(team, 3, rule=rule)
    job.ask("perturb")
    mean = job.vectors().mean(0)
    job.ask("tick", 2)
    np.testing.assert_allclose(job.last(job.ask("close")).ask("vector"), mean, atol=1e-6)


@pytest.mark.slow
def test_queue_to_a_suspended_peer_is_bounded_and_does_not_affect_others(team):
    job = started(team, 3, model=large_model, rule=Flood(1_000_000))
    sender, healthy, suspended = job.workers
    suspended.signal(signal.SIGSTOP)
    for step in range(8):
        sender.ask("tick")
        until(lambda step=step: has_received(sender, healthy, step))
    assert sender.ask("state", "accepted") == {1: [*range(8)], 2: [0, 1, 2]}
    assert (sender.ask("stats")["skipped"], sender.ask("state", "pending")) == (5, 4)
    suspended.signal(signal.SIGCONT)
    until(lambda: has_received(sender, suspended, 2))
    assert suspended.ask("state", "received") == [0, 1, 2]


def has_received(sender, receiver, number):
    sender.ask("answer_messages")
    receiver.ask("answer_messages")
    return number in receiver.ask("state", "received")


@pytest.mark.slow
def test_killed_worker_is_disconnected_and_restarts_from_a_peer(team):
    job = started(team, 2, rule=Flood)
    survivor, victim = job.workers
    survivor.ask("steps", 5, 0.1)
    victim.kill()
    job.workers[1] = successor = job.run(1)
    successor.answer()
    successor.begin("start")
    until(lambda: survivor.ask("tick") and successor.answered())
    assert successor.answer() is True
    assert np.array_equal(*job.vectors())
    step = survivor.ask("steps", 1, 0.0) - 1
    assert (survivor.ask("state", "lost"), survivor.ask("state", "peers")) == ([1], [1])
    until(lambda: has_received(survivor, successor, step))
    assert min(successor.ask("state", "received")) >= 5
    job.last(job.ask("close"))


@pytest.mark.slow
def test_diverged_worker_sends_nothing_and_its_partner_stops_waiting(team):
    job = started(team, 2)
    healthy, diverging = job.workers
    before = job.vectors()
    diverging.ask("tick")
    healthy.ask("tick")
    diverging.begin("diverge")
    until(lambda: healthy.ask("answer_messages") or diverging.answered())
    diverging.answer()
    healthy.ask("answer_messages")
    assert job.ask("state", "partner") == [None, None]
    healthy.ask("tick")
    diverging.ask("tick")
    assert diverging.ask("stats")["received"] == 1
    assert np.array_equal(job.vectors(), before)


@pytest.mark.slow
def test_final_mean_leaves_out_a_suspended_worker(team):
    job = started(team, 3)
    job.ask("perturb")
    suspended = job.workers.pop(0)
    mean = job.vectors().mean(0)
    suspended.signal(signal.SIGSTOP)
    job.ask("tick")
    np.testing.assert_allclose(job.last(job.ask("close", 3.0)).ask("vector"), mean, atol=1e-6)
    suspended.signal(signal.SIGCONT)
    assert suspended.ask("close") is False


MISTAKES = {
    "peer": "got the peer 7 on worker 1, expected message.sender or one of link.peers, which are [0]",
    "field": "got builtins.set in ranks, expected None",
    "unnamed": "got a value without a name",
    "attribute": "sender, weights, reply; did you mean 'weights'?",
    "shape": "got float32[3] from `on_message` of step 0, expected it to return a tensor of shape [163]",
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_explained_with_its_line(team, mistake):
    sender, receiver = started(team, 2, rule=Mistaken(mistake)).workers
    sender.ask("tick")
    line = Path(peer_rules.__file__).read_text().partition(f"# {mistake}")[0].count("\n") + 1
    with pytest.raises(RemoteError, match=rf"{re.escape(MISTAKES[mistake])}.*peer_rules.py, line {line}\)"):
        receiver.ask("tick")


class Misspelled(gosgd.PeerRule):
    def on_mesage(self, weights, message, state, link):
        return weights


@pytest.mark.parametrize(
    ("method", "options", "expected"),
    [
        ("p2p", {"rule": Misspelled}, "expected `on_message`"),
        ("p2p", {"rule": "gosgd:FedProx"}, "use the method matrix"),
        ("p2p", {"schedule": "one_peer_exponential"}, "expected a fixed graph"),
        ("p2p", {"schedule": "rign"}, "did you mean 'ring'"),
        ("p2p", {"trace": "events"}, "expected trace: off"),
        ("gosgd", {"rule": "gosgd:AdPsgd"}, "expected the method p2p"),
        ("matrix", {"schedule": "ring", "rule": "gosgd:AdPsgd"}, "expected the method p2p"),
    ],
)
def test_invalid_options_are_rejected_before_the_job(method, options, expected):
    with pytest.raises(ValueError, match=expected):
        gosgd.METHODS.config(method).of(**options).check(4)


def test_neighbours_are_the_workers_whose_rows_use_this_one():
    reads_next = (np.eye(4) + np.roll(np.eye(4), 1, axis=1)) / 2
    assert gosgd.PeerToPeer.Options.of(schedule=reads_next).neighbours(1, 4, 0) == {0}
    assert gosgd.PeerToPeer.Options.of(schedule="ring").neighbours(0, 5, 0) == {1, 4}
