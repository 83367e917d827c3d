"""Push policies: byte budget, and preference for peers on the same host."""

import heapq
import random
from types import SimpleNamespace

import pytest
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.methods.gosgd.peer_selection import chooser
from gosgd.gossip.methods.gosgd.push_policy import ByteBudget, ProportionalPushes, RandomPushes

MESSAGE = 1000


def active_workers(workers, blocks=1):
    """Return active workers that have equal push-sum mass."""
    meeting = Meeting(workers, blocks)
    found = []
    for rank in range(workers):
        transport = InProcess(meeting, rank, 1, slots=4 * blocks)
        found.append(push_sum(transport, TOTAL_MASS // workers))
        transport.words[control_block.STATE] = State.ACTIVE
        transport.appear()
    for worker in found:
        worker.discover()
    return found


def train(members, merges=1, slow=1, rounds=500):
    """Simulate local steps of slightly varying duration, in which worker 0 is `slow` times slower.

    With `merges=2`, messages are also merged before the optimizer update, which takes a tenth of a step.

    Returns:
        The messages per step over all workers, and the mean fraction of the push-sum mass that worker 0 holds.
    """
    generator = random.Random(0)
    turns = [(generator.random(), rank, 1) for rank in range(len(members))]
    steps, held, shares = [0] * len(members), 0.0, 0
    while turns[0][0] < rounds:
        time, rank, turn = heapq.heappop(turns)
        worker = members[rank]
        duration = generator.uniform(0.9, 1.1) * (slow if rank == 0 else 1)
        if turn < merges:
            worker.policy.before_early_merge()
            worker.receive()
            duration *= 0.1
        else:
            steps[rank] += 1
            worker.queue.transport.words[control_block.PROCESS_STEPS] += 1
            worker.step(steps[rank])
            duration *= 1.0 if merges == 1 else 0.9
        heapq.heappush(turns, (time + duration, rank, turn % merges + 1))
        held, shares = held + members[0].mass / sum(worker.mass for worker in members), shares + 1
    return sum(worker.queue.counters.sent for worker in members) / sum(steps), held / shares


@pytest.mark.slow
@pytest.mark.parametrize("slow", [1, 5])
@pytest.mark.parametrize("workers, rho, merges", [(2, 0.1, 1), (5, 0.1, 1), (2, 0.1, 2), (5, 0.1, 2), (5, 0.4, 2)])
@pytest.mark.in_ci("2-0.1-1-1", "5-0.4-2-1")
def test_proportional_sends_keep_message_rate_and_straggler_gains_no_excess_push_sum_mass(workers, rho, merges, slow):
    members = active_workers(workers)
    budget, choose = ByteBudget(None, MESSAGE), chooser("exponential")
    for rank, one in enumerate(members):
        one.policy = ProportionalPushes(one.queue, rho, random.Random(rank), budget, choose)
    rate, held = train(members, merges, slow, rounds=1500)
    assert rate == pytest.approx(rho, rel=0.04)
    assert 0.6 / workers < held < 1.2 / workers


@pytest.mark.slow
@pytest.mark.parametrize("merges", [1, 2])
@pytest.mark.parametrize("rho, least", [(1.0, 0.97), (2.5, 2.4), (4.0, 3.8), (7.0, 6.2)])
@pytest.mark.parametrize("kind, peers", [(ProportionalPushes, "exponential"), (RandomPushes, "uniform")])
@pytest.mark.in_ci("*-2.5-*", "*-7.0-*-1")
def test_message_rate_above_1_sends_multiple_messages_per_step(kind, peers, rho, least, merges):
    """At rho = 7, some messages are skipped because the receiver has not read the previous one."""
    members = active_workers(8)
    budget, choose = ByteBudget(None, MESSAGE), chooser(peers)
    for rank, one in enumerate(members):
        one.policy = kind(one.queue, rho, random.Random(rank), budget, choose)
    rate, _ = train(members, merges, rounds=150)
    assert least < rate < 1.02 * rho


def test_skipped_messages_are_counted():
    sender, *others = active_workers(8)
    budget = ByteBudget(2.0 * MESSAGE, MESSAGE)
    sender.policy = RandomPushes(sender.queue, 7.0, random.Random(0), budget, chooser("uniform"))
    sender.step(1)
    assert (sender.queue.counters.sent, sender.queue.counters.skipped_bandwidth) == (2, 5)
    assert sender.mass == pytest.approx(others[0].mass / 3), "three equal parts, one of them kept"
    sender.policy = RandomPushes(sender.queue, 7.0, random.Random(0), ByteBudget(None, MESSAGE), chooser("uniform"))
    sender.step(2)
    assert (sender.queue.counters.sent, sender.queue.counters.skipped_unread) == (7, 2)


def test_unresponsive_peer_does_not_block_pushes_to_other_peers():
    sender, stopped, *others = active_workers(5)
    sender.policy = RandomPushes(sender.queue, 1.0, random.Random(0), ByteBudget(None, MESSAGE), chooser("exponential"))
    for step in range(1, 41):
        sender.step(step)
        for worker in (sender, *others):
            worker.receive()
    assert stopped.queue.counters.received == 0 and sender.queue.counters.skipped_unread
    assert [worker.queue.counters.received for worker in others] == [13, 0, 13], "at distances 2 and 4"


def test_bandwidth_limit_skips_messages_without_losing_push_sum_mass(monkeypatch):
    steps = 0
    monkeypatch.setattr("gosgd.gossip.communication.clock.time", SimpleNamespace(monotonic=lambda: steps / 1024))
    sender, receiver = active_workers(2)
    budget = ByteBudget(20.0 * MESSAGE, MESSAGE)
    sender.policy = RandomPushes(sender.queue, 1.0, random.Random(0), budget, chooser("uniform"))
    while steps < 1000:
        steps += 1
        held = sender.mass
        sent = sender.queue.counters.sent
        sender.step(steps)
        assert sender.queue.counters.sent > sent or sender.mass == held
        receiver.receive()
        sender.receive()
    assert sender.queue.counters.sent == 20 + 19, "a second's budget at once, and then so many a second"
    assert sender.queue.counters.skipped_bandwidth == steps - sender.queue.counters.sent
    assert sender.mass + receiver.mass == TOTAL_MASS


def test_byte_budget_supports_less_than_one_message_per_second(monkeypatch):
    seconds = iter([0.0, 0.0, 1.0, 2.0])
    monkeypatch.setattr("gosgd.gossip.communication.clock.time", SimpleNamespace(monotonic=lambda: next(seconds)))
    budget = ByteBudget(0.5 * MESSAGE, MESSAGE)
    assert budget.messages()
    budget.spend()
    assert [budget.messages() for _ in range(2)] == [False, True]


@pytest.mark.parametrize(("step_s", "allowed"), [(5, 5), (5, 1.5), (5, 0.4), (0.9, 1.5), (0.1, 0.07)])
def test_bandwidth_limit_is_reached_but_not_exceeded_at_any_step_time(step_s, allowed):
    step = 0
    clock = SimpleNamespace(now=lambda: step * step_s, simulated_bytes=int)
    sender, *others = active_workers(3)
    budget = ByteBudget(allowed * MESSAGE / step_s, MESSAGE, clock)
    sender.policy = RandomPushes(sender.queue, 2.0, random.Random(0), budget, chooser("uniform"))
    for step in range(1, 31):
        sender.step(step)
        for worker in (*others, sender):
            worker.receive()
    assert sender.queue.counters.sent == pytest.approx(30 * min(2, allowed), abs=1)


def test_hierarchical_selection_prefers_peers_on_same_host():
    choose = chooser("hierarchical", 0.1, lambda rank: rank < 4)
    generator = random.Random(0)
    chosen = [choose([1, 2, 3, 4, 5, 6, 7], 0, sent, generator) for sent in range(10_000)]
    left = sum(rank >= 4 for rank in chosen) / len(chosen)
    assert left == pytest.approx(0.1, abs=0.015)
    assert {*chosen} == {1, 2, 3, 4, 5, 6, 7}
    assert choose([5], 0, 0, generator) == 5, "nobody else is left on this host"
    assert choose([], 0, 0, generator) is None


class GrowingMeanwhile(InProcess):
    """A transport that adds a slot right after each read of the slot count, as another thread might."""

    def slots(self) -> int:
        count = super().slots()
        self.grow()
        return count


def test_send_uses_buffer_that_was_added_to_pool_concurrently():
    meeting = Meeting(5)
    members = [GrowingMeanwhile(meeting, 0, 1, slots=1), *(InProcess(meeting, rank, 1) for rank in range(1, 5))]
    for member in members:
        member.words[control_block.STATE] = State.ACTIVE
        member.appear()
    worker = push_sum(members[0], TOTAL_MASS)
    worker.discover()
    for peer in worker.queue.peers:
        assert worker.push(peer, 1, 1)
    words = members[0].words
    assert [words[control_block.details_index(rank, 1) + control_block.SLOT] for rank in range(1, 5)] == [0, 1, 2, 3]
