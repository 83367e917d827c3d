"""Contract tests for every transport, with workers as threads or processes."""

import random
import signal
import time

import pytest
from support.device_members import OnGpu
from support.members import Cluster, Processes, Threads
from support.remote_objects import PATIENCE_S, answers, ask_all, until

from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.queue.mass import MASS_TOP_UP, TOTAL_MASS, initial_masses

ON_GPU = pytest.param(OnGpu, marks=pytest.mark.gpu)


@pytest.fixture(params=[Threads, Processes, ON_GPU], ids=lambda kind: kind.kind)
def cluster(request):
    """Yield a function that creates jobs, and shut down their workers after the test."""
    made: list[Cluster] = []

    def make(founders: int, **options) -> Cluster:
        made.append(request.param(founders, **options))
        return made[-1]

    yield make
    for one in made:
        one.end()


def deliver_all(members):
    """Poll all workers until no message is in flight and all failed workers have been removed."""
    for _ in range(3):
        for member in members:
            member.ask("discover")
            member.ask("poll")
            member.ask("remove_dead")


@pytest.mark.slow
def test_all_messages_are_delivered_when_receiver_keeps_up(cluster):
    here, there = cluster(2).found()
    for _ in range(50):
        assert here.ask("push", 1)
        assert there.ask("poll") == 1
        assert there.ask("push", 0)
        assert here.ask("poll") == 1
    assert there.ask("read_messages") == [(0, step) for step in range(1, 51)]
    assert here.ask("read_messages") == [(1, step) for step in range(1, 51)]
    for member in (here, there):
        assert member.ask("torn_messages") == 0
        counters = member.ask("counters")
        assert (counters["sent"], counters["received"], counters["skipped_unread"]) == (50, 50, 0)


def test_push_is_skipped_and_keeps_push_sum_mass_while_previous_message_is_unread(cluster):
    here, there = cluster(2).found()
    assert here.ask("push", 1)
    kept = here.ask("mass")
    assert not here.ask("push", 1)
    assert here.ask("mass") == kept
    assert here.ask("counters")["skipped_unread"] == 1
    assert here.ask("unread") == 1
    there.ask("poll")
    assert here.ask("push", 1)
    assert there.ask("push", 0), "each direction has its own limit"


def test_push_with_zero_push_sum_mass_sends_nothing(cluster):
    here, there = cluster(2).found()
    assert not here.ask("push", 1, 0)
    assert there.ask("poll") == 0


def test_push_and_poll_do_not_wait_for_a_peer_that_does_not_read(cluster):
    job = cluster(2)
    here, there = job.found()
    if job.kind != "in_process":
        there.signal(signal.SIGSTOP)
    assert here.ask("push_many", 1, 2000) == 1, "a call that waits for the peer would not return"
    if job.kind != "in_process":
        there.signal(signal.SIGCONT)
    assert there.ask("poll") == 1


def test_unresponsive_peer_is_not_selectable_until_it_polls_again(cluster):
    here, there, _ = cluster(3).found(patience=10)
    here.ask("push_many", 1, 10)
    assert here.ask("choosable") == [1, 2]
    here.ask("push_many", 1, 2)
    assert here.ask("choosable") == [2]
    there.ask("poll")
    here.ask("poll")
    assert here.ask("choosable") == [1, 2]


def test_buffer_pool_grows_when_unread_message_holds_only_buffer(cluster):
    here, _, other = cluster(3, slots=1).found()
    assert here.ask("push", 1)
    assert not here.ask("push", 2), "the only slot is pinned"
    assert here.ask("counters")["skipped_no_slot"] == 1
    until(lambda: here.ask("slots") == 2)
    assert here.ask("push", 2)
    assert other.ask("poll") == 1
    assert here.ask("push", 2), "the new slot is used again once it was read"
    assert other.ask("torn_messages") == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_all_push_sum_mass_is_accounted_for_after_every_operation_and_worker_failure(cluster, seed):
    job = cluster(3, capacity=3, slots=2)
    job.found()
    generator = random.Random(seed)
    points = 0
    for _ in range(120):
        rank = generator.randrange(3)
        member = job.members[rank]
        event = generator.random()
        if event < 0.03:
            job.kill(rank)
            ledger = job.ledger()
            assert ledger.balanced, ledger
            member = job.join(rank)
        elif event < 0.45:
            member.ask("discover")
            others = {other.rank for other in member.ask("discover")}
            if others and member.ask("state") == State.ACTIVE:
                member.ask("push", generator.choice(sorted(others)))
        elif event < 0.85:
            member.ask("poll")
        else:
            member.ask("remove_dead")
        ledger = job.ledger()
        assert ledger.balanced, ledger
        held = {rank: one for (rank, _), one in ledger.held.items()}
        assert held[rank] == member.ask("mass"), "the control words equal the state of the member"
        points += 1
    assert points == 120
    assert sum(ask_all(list(job.members.values()), "torn_messages")) == 0


@pytest.mark.slow
def test_all_push_sum_mass_is_accounted_for_during_concurrent_sends(cluster, tmp_path):
    job = cluster(3, dimension=256)
    members = job.found()
    for seed, member in enumerate(members):
        member.begin("run", seed, PATIENCE_S, None, 0.0002, str(tmp_path / "enough"))
    ledgers, began = [], time.monotonic()
    while time.monotonic() - began < 1.0 or len({tuple(ledger.held.values()) for ledger in ledgers}) <= 20:
        assert not any(member.answered() for member in members), "the audits have seen too few messages"
        ledgers.append(job.ledger(attempts=100_000))
        time.sleep(0.0005)
    (tmp_path / "enough").touch()
    answers(members)
    assert [ledger for ledger in ledgers if not ledger.balanced] == []
    assert sum(ask_all(members, "torn_messages")) == 0


@pytest.mark.slow
def test_one_worker_ends_with_all_push_sum_mass_when_workers_leave_simultaneously(cluster):
    job = cluster(4)
    members = job.found()
    for seed, member in enumerate(members):
        member.begin("run", seed, 5.0, 200)
    answers(members)
    outcomes = ask_all(members, "leave")
    assert sorted(outcomes) == [False, False, False, True]
    assert members[outcomes.index(True)].ask("mass") == TOTAL_MASS
    assert job.ledger().in_flight == 0


def test_leaving_worker_drains_inbox_and_hands_push_sum_mass_to_remaining_peers(cluster):
    job = cluster(3)
    here, there, other = job.found()
    assert other.ask("push", 0)
    assert here.ask("leave_once") is None
    assert here.ask("read_messages") == [(2, 1)]
    assert there.ask("choosable") == [2]
    there.ask("poll")
    assert here.ask("leave_once") is False
    assert here.ask("mass") == 0
    deliver_all([there, other])
    ledger = job.ledger()
    assert ledger.balanced
    assert sorted(ledger.held) == [WorkerId(1, 0), WorkerId(2, 0)]
    assert sum(ledger.held.values()) == TOTAL_MASS


def test_unread_message_returns_to_sender_when_receiver_dies(cluster):
    job = cluster(2)
    here, _ = job.found()
    before = here.ask("mass")
    assert here.ask("push", 1)
    assert here.ask("remove_dead") == []
    job.kill(1)
    assert here.ask("remove_dead") == [WorkerId(1, 0)]
    assert here.ask("mass") == before
    assert here.ask("counters")["returned"] == 1
    assert here.ask("read_messages") == [(0, 1)], "returned messages are merged like others"
    ledger = job.ledger()
    assert (ledger.held, ledger.in_flight, ledger.lost) == ({WorkerId(0, 0): before}, 0, initial_masses(2)[1])


def test_dead_sender_buffers_are_freed_only_after_its_messages_are_read(cluster):
    job = cluster(3)
    here, there, other = job.found()
    assert here.ask("push", 1)
    job.kill(0)
    assert other.ask("remove_dead") == [WorkerId(0, 0)]
    assert job.slots_of(WorkerId(0, 0)) == (1 if job.kind == "cuda_ipc" else 4), "one slot contains an unread message"
    assert there.ask("remove_dead") == [WorkerId(0, 0)]
    assert there.ask("read_messages") == [(0, 1)]
    assert job.slots_of(WorkerId(0, 0)) == 0
    assert other.ask("remove_dead") == [], "slots may be discarded by another member"
    assert job.ledger().balanced


def test_buffers_of_departed_worker_are_freed(cluster):
    job = cluster(2)
    here, there = job.found()
    assert there.ask("leave_once") is None
    here.ask("poll")
    assert there.ask("leave_once") is False
    here.ask("remove_dead")
    assert job.slots_of(WorkerId(1, 0)) == 0
    assert here.ask("mass") == TOTAL_MASS


def test_restarted_worker_becomes_active_on_first_message(cluster):
    job = cluster(2)
    here, _ = job.found()
    job.kill(1)
    here.ask("remove_dead")
    again = job.join(1)
    assert again.ask("me") == WorkerId(1, 1)
    assert again.ask("mass") == 0
    again.ask("discover")
    assert here.ask("discover") == [WorkerId(1, 1)]
    assert here.ask("choosable") == [], "it has no weights to average yet"
    assert here.ask("push", 1)
    assert again.ask("poll") == 1
    assert again.ask("state") == State.ACTIVE
    assert again.ask("mass") == initial_masses(2)[0] // 2


def test_message_sent_before_receiver_restart_returns_to_sender(cluster):
    job = cluster(2)
    here, _ = job.found()
    assert here.ask("push", 1)
    job.kill(1)
    again = job.join(1)
    again.ask("discover")
    assert again.ask("poll") == 0
    here.ask("discover")
    assert here.ask("counters")["returned"] == 1
    assert here.ask("push", 1)
    assert again.ask("poll") == 1


@pytest.mark.slow
def test_push_sum_mass_is_recovered_from_sender_that_died_before_being_discovered(cluster):
    """A worker can be suspended for so long that another rank restarts several times without it noticing."""
    job = cluster(3)
    here, _, other = job.found()
    job.kill(1)
    short = job.join(1)
    other.ask("discover")
    assert other.ask("push", 1)
    short.ask("discover")
    assert short.ask("poll") == 1
    assert short.ask("push", 0)
    job.kill(1)
    last = job.join(1)
    deliver_all([here, other, last])
    # Another host cannot read the memory of a dead sender, so the mass is recovered, but the weights are lost.
    assert here.ask("read_messages") == ([(1, 1)] if job.kind in ("in_process", "shared_memory", "cuda_ipc") else [])
    ledger = job.ledger()
    assert ledger.balanced
    assert ledger.in_flight == 0
    assert job.slots_of(WorkerId(1, 1)) == 0


def test_duplicate_or_out_of_range_rank_is_rejected(cluster):
    job = cluster(2)
    job.found()
    with pytest.raises(Exception, match="got rank 1, which a running"):
        job.join(1)
    with pytest.raises(Exception, match="got rank 7, expected 0 to 1"):
        job.join(7)


def test_closed_worker_is_detected_as_dead(cluster):
    job = cluster(2)
    here, there = job.found()
    there.ask("close")
    assert here.ask("remove_dead") == [WorkerId(1, 0)]


@pytest.mark.slow
def test_workers_continue_during_network_partition_and_reconnect(cluster):
    job = cluster(4)
    here, there, beyond, _ = job.found()
    assert here.ask("push", 2)
    job.part(0, 0, 1, 1)
    assert here.ask("choosable") == [1]
    assert beyond.ask("choosable") == [3]
    assert beyond.ask("poll") == 0, "the message is kept"
    assert here.ask("push", 1)
    assert there.ask("poll") == 1
    job.kill(3)
    assert here.ask("remove_dead") == [], "the death of an unreachable member is not proven"
    assert beyond.ask("remove_dead") == [WorkerId(3, 0)]
    assert job.ledger().balanced
    job.part(0, 0, 0, 0)
    assert beyond.ask("poll") == 1
    assert beyond.ask("read_messages") == [(0, 1)]
    assert here.ask("remove_dead") == [WorkerId(3, 0)]
    assert here.ask("choosable") == [1, 2]
    ledger = job.ledger()
    assert (ledger.balanced, ledger.in_flight) == (True, 0)
    assert sum(member.ask("torn_messages") for member in (here, there, beyond)) == 0


def test_joining_worker_starts_alone_only_if_all_peers_with_weights_are_dead(cluster):
    job = cluster(1, capacity=2)
    (here,) = job.found()
    job.part(0, 1)
    again = job.join(1)
    again.ask("discover")
    assert here.ask("discover") == [WorkerId(1, 0)]
    assert not again.ask("must_begin"), "an unreachable member may have weights"
    job.part(0, 0)
    assert not again.ask("must_begin")
    job.kill(0)
    again.ask("remove_dead")
    assert again.ask("must_begin")
    assert again.ask("mint") == MASS_TOP_UP
    ledger = job.ledger()
    assert (ledger.balanced, ledger.lost, ledger.minted) == (True, TOTAL_MASS, MASS_TOP_UP)
