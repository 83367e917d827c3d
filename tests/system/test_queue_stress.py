"""Processes that push at full speed and are killed or suspended at random: no torn messages or unaccounted mass."""

import os
import random
import signal
import time

import pytest
from support.members import Processes
from support.remote_objects import answers, ask_all, process_state, until

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.queue.mass import TOTAL_MASS


@pytest.fixture
def processes():
    """Yield a function that starts a job of real processes, and afterwards end them and their children."""
    jobs, children = [], []

    def make(founders: int, **options) -> Processes:
        jobs.append(Processes(founders, **options))
        jobs[-1].children = children
        return jobs[-1]

    yield make
    for job in jobs:
        job.end()
    for child in children:
        os.kill(child, signal.SIGKILL)
        until(lambda child=child: process_state(child) in ("", "Z"))


def received(job: Processes, rank: int) -> int:
    """Return the number of messages that an initial worker has read."""
    words = job.view.open(WorkerId(rank, 0))
    acknowledgements = [
        words[control_block.acknowledgement_index(job.capacity, sender)] for sender in range(job.capacity)
    ]
    return sum(map(control_block.unpack_sequence, acknowledgements))


def frozen_ledger(job: Processes):
    """Return the mass ledger while every worker is suspended at an arbitrary instruction."""
    members = list(job.members.values())
    for member in members:
        member.signal(signal.SIGSTOP)
    ledger = job.ledger()
    for member in members:
        member.signal(signal.SIGCONT)
    return ledger


@pytest.mark.slow
@pytest.mark.parametrize(("dimension", "fewest"), [(4096, 200), (1_000_000, 10)])
def test_no_torn_messages_or_lost_push_sum_mass_under_load(processes, dimension, fewest, tmp_path):
    job = processes(4, dimension=dimension)
    members = job.found()
    for seed, member in enumerate(members):
        member.begin("run", seed, 1e6, None, 0.0, str(tmp_path / "enough"))
    generator = random.Random(dimension)
    ledgers, frozen = [], []

    def seen() -> bool:
        looked = len(ledgers) >= 100 and any(ledger.in_flight for ledger in frozen)
        return looked and all(received(job, rank) >= fewest for rank in range(4))

    began = time.monotonic()
    while time.monotonic() - began < 1.0 or not seen():
        for _ in range(20):
            ledgers.append(job.ledger(attempts=100_000))
            time.sleep(generator.random() * 0.004)
        frozen.append(frozen_ledger(job))
    (tmp_path / "enough").touch()
    answers(members)
    assert [ledger for ledger in [*ledgers, *frozen] if not ledger.balanced] == []
    assert ask_all(members, "torn_messages") == [0] * 4
    outcomes = ask_all(members, "leave")
    assert sorted(outcomes) == [False, False, False, True]
    assert members[outcomes.index(True)].ask("mass") == TOTAL_MASS


@pytest.mark.slow
def test_push_sum_mass_is_accounted_for_when_workers_with_forked_children_are_killed(processes, tmp_path):
    job = processes(4, dimension=20_000)
    generator = random.Random(11)

    def live(rank: int) -> None:
        job.children.append(job.members[rank].ask("fork_a_child"))
        job.members[rank].begin("run", generator.random(), 90.0, None, 0.0, str(tmp_path / "enough"))

    job.found()
    for rank in range(4):
        live(rank)
    for _ in range(10):
        time.sleep(generator.random() * 0.2)
        rank = generator.randrange(4)
        victim = WorkerId(rank, job.view.generations()[rank] - 1)
        job.kill(rank)
        assert job.view.dead(victim), "the death of a process is proven as soon as it has been reaped"
        assert job.ledger(attempts=100_000).balanced
        job.join(rank)
        live(rank)
        assert job.ledger(attempts=100_000).balanced
    members = list(job.members.values())
    until(lambda: all(job.view.open(member)[control_block.STATE] == State.ACTIVE for member in job.view.members()))
    (tmp_path / "enough").touch()
    assert not any(process_state(child) in ("", "Z") for child in job.children)
    answers(members)
    assert ask_all(members, "torn_messages") == [0] * 4
    outcomes = ask_all(members, "leave")
    assert sorted(outcomes) == [False, False, False, True]
    ledger = job.ledger()
    held = members[outcomes.index(True)].ask("mass")
    assert (sum(ledger.held.values()), ledger.in_flight) == (held, 0)
    assert held + ledger.lost == TOTAL_MASS
    assert 0 < held < TOTAL_MASS
    there = {member for member in job.view.all_members() if job.slots_of(member)}
    assert there <= {members[outcomes.index(True)].ask("me")}, "slots of everybody who is gone were unlinked"


def test_suspended_peer_blocks_no_worker_and_resumes(processes, tmp_path):
    """Each worker has only two slots, one of which is tied up by the unread message to the suspended peer."""
    job = processes(3, dimension=20_000, slots=2)
    first, second, stopped = job.found(patience=5)
    others = [first, second]
    for seed, member in enumerate([*others, stopped]):
        member.begin("run", seed, 1e6, None, 0.0, str(tmp_path / "enough"))
    words = [job.view.open(WorkerId(rank, 0)) for rank in range(3)]

    def sent(to: int | None) -> list[int]:
        """Return how many messages workers 0 and 1 have each sent to rank `to`, or to each other if it is None."""
        return [
            control_block.unpack_sequence(words[rank][control_block.announcement_index(1 - rank if to is None else to)])
            for rank in (0, 1)
        ]

    def more(before: list[int], now: list[int], by: int) -> bool:
        return all(later - earlier > by for earlier, later in zip(before, now, strict=True))

    until(lambda: more([0, 0], sent(2), 5))
    stopped.signal(signal.SIGSTOP)
    at = sent(None)
    until(lambda: more(at, sent(None), 50))  # the other two keep exchanging
    to_the_stopped = sent(2)
    time.sleep(0.2)
    assert to_the_stopped == sent(2)
    assert not job.view.dead(WorkerId(2, 0)), "standing still is not being dead"
    assert job.ledger(attempts=100_000).balanced
    read = control_block.acknowledgement_index(3, 0)
    before = words[2][read]
    stopped.signal(signal.SIGCONT)
    until(lambda: words[2][read] != before)
    until(lambda: more(to_the_stopped, sent(2), 0))  # the resumed worker gets new messages
    (tmp_path / "enough").touch()
    answers([*others, stopped])
    assert [one["skipped_no_slot"] for one in ask_all(others, "counters")] == [0, 0]
    assert ask_all(others, "slots") == [2, 2]
    assert ask_all([*others, stopped], "torn_messages") == [0] * 3
    assert words[2][control_block.STATE] == State.ACTIVE
    assert sorted(ask_all([*others, stopped], "leave")) == [False, False, True]
