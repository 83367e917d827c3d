"""The mass ledger stays balanced under any sequence of operations and worker failures."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum, receive

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.queue.mass import LOW_MASS_THRESHOLD, MASS_TOP_UP, TOTAL_MASS, initial_masses
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.methods.gosgd.algorithm import PushSum

CAPACITY = 3


class Job:
    """A job whose workers all run in one thread, driven by the test."""

    def __init__(self, founders: int = CAPACITY, slots: int = 2) -> None:
        self.meeting, self.founders, self.slots = Meeting(CAPACITY), founders, slots
        self.workers: dict[int, PushSum] = {}
        for rank, mass in enumerate(initial_masses(founders)):
            self.start(rank, mass, State.ACTIVE)
        for worker in self.workers.values():
            worker.discover()

    def start(self, rank: int, mass: int, state: State) -> None:
        transport = InProcess(self.meeting, rank, 1, slots=self.slots)
        transport.words[control_block.INITIAL_MASS] = mass
        transport.words[control_block.STATE] = state
        transport.appear()
        self.workers[rank] = push_sum(transport, mass)

    def push(self, rank: int, to: int, whole: bool = False) -> bool:
        worker = self.workers[rank]
        peer = next((peer for peer in worker.queue.peers if peer.member.rank == to), None)
        shares = worker.mass if whole else worker.mass // 2
        return peer is not None and worker.push(peer, shares, 1)

    def restart(self, rank: int) -> None:
        self.meeting.kill(self.workers[rank].queue.transport.me)
        self.start(rank, 0, State.JOINING)

    def audit(self):
        return audit(self.meeting, self.founders)


events = st.lists(
    st.one_of(
        st.tuples(st.just("push"), st.integers(0, 2), st.integers(1, 2), st.booleans()),
        st.tuples(st.just("poll"), st.integers(0, 2)),
        st.tuples(st.just("discover"), st.integers(0, 2)),
        st.tuples(st.just("remove dead"), st.integers(0, 2)),
        st.tuples(st.just("restart"), st.integers(0, 2)),
    ),
    min_size=30,
    max_size=120,
)


@pytest.mark.slow
@settings(max_examples=150)
@given(events, st.integers(1, 3))
def test_all_push_sum_mass_is_accounted_for_after_random_transfers_and_worker_failures(events, slots):
    job = Job(slots=slots)
    for event in events:
        match event:
            case ("push", rank, distance, whole):
                job.push(rank, (rank + distance) % CAPACITY, whole)
            case ("poll", rank):
                job.workers[rank].receive()
            case ("discover", rank):
                job.workers[rank].discover()
            case ("remove dead", rank):
                job.workers[rank].remove_dead()
            case ("restart", rank):
                job.restart(rank)
        ledger = job.audit()
        assert ledger.balanced, (event, ledger)
        assert all(worker.mass == ledger.held[worker.queue.transport.me] for worker in job.workers.values())
    for _ in range(3):
        for worker in job.workers.values():
            worker.discover()
            worker.receive()
    assert job.audit().in_flight == 0, "all mail was read or taken back"


def test_push_sum_mass_of_worker_that_never_started_counts_as_lost():
    meeting = Meeting(2)
    transport = InProcess(meeting, 0, 1)
    transport.words[control_block.INITIAL_MASS] = initial_masses(2)[0]
    transport.words[control_block.STATE] = State.ACTIVE
    transport.appear()
    ledger = audit(meeting, 2)
    assert ledger.balanced
    assert ledger.lost == initial_masses(2)[1]


def test_push_sum_mass_of_worker_that_died_during_startup_counts_as_lost():
    meeting = Meeting(1)
    InProcess(meeting, 0, 1).close()
    InProcess(meeting, 0, 1).appear()
    ledger = audit(meeting, 1)
    assert ledger.balanced
    assert ledger.lost == TOTAL_MASS


def test_survivor_replenishes_push_sum_mass_depleted_by_repeated_peer_failures():
    """With two workers, each failure loses about half of the mass, so none would be left after 62 failures."""
    job = Job(founders=2)
    survivor = job.workers[0]
    for _ in range(150):
        job.restart(1)
        survivor.discover()
        survivor.replenish()
        assert survivor.mass >= LOW_MASS_THRESHOLD
        assert job.push(0, 1), "it was fed"
        job.workers[1].discover()
        assert receive(job.workers[1]) == 1
        assert job.audit().balanced
    assert job.audit().minted > 5 * MASS_TOP_UP


def test_replenished_push_sum_mass_is_negligible_compared_to_that_of_late_starting_worker():
    job = Job(founders=2)
    job.meeting = Meeting(CAPACITY)
    job.start(0, initial_masses(2)[0], State.ACTIVE)
    job.restart(0)
    alone = job.workers[0]
    alone.replenish()
    job.start(1, initial_masses(2)[1], State.ACTIVE)
    job.workers[1].discover()
    assert job.push(1, 0)
    alone.discover()
    weights = []
    alone.queue.payload.merge = lambda slot, weight, step, message_id: weights.append(weight)
    assert receive(alone) == 1
    assert weights == [pytest.approx(1, abs=1e-8)]
    ledger = job.audit()
    assert (ledger.balanced, ledger.minted, ledger.lost) == (True, MASS_TOP_UP, initial_masses(2)[0])


def test_push_sum_mass_top_up_is_capped_at_largest_peer_mass():
    job = Job()
    job.meeting = Meeting(CAPACITY)
    for rank, mass in enumerate((LOW_MASS_THRESHOLD // 2, 3 * LOW_MASS_THRESHOLD, 4 * LOW_MASS_THRESHOLD)):
        job.start(rank, mass, State.ACTIVE)
    poorest = job.workers[0]
    poorest.discover()
    poorest.replenish()
    assert poorest.mass == LOW_MASS_THRESHOLD // 2 + 4 * LOW_MASS_THRESHOLD


class Interrupted(MemberTable):
    """A view of the control blocks that calls `act` at read number `moment`, so that they change during a copy."""

    def __init__(self, job: Job, moment: int, act) -> None:
        self.capacity, self._job, self._left, self._act = CAPACITY, job, moment, act

    def generations(self):
        return self._job.meeting.generations()

    def dead(self, member):
        return self._job.meeting.dead(member)

    def open(self, member):
        return _Watched(self, self._job.meeting.open(member))

    def read(self, words, index):
        self._left -= 1
        if self._left == 0:
            self._act(self._job)
        return words[index]


class _Watched:
    def __init__(self, view: Interrupted, words) -> None:
        self._view, self._words = view, words

    def __getitem__(self, index):
        return self._view.read(self._words, index)


def twice_around(job: Job) -> None:
    for _ in range(2):
        for rank in range(CAPACITY):
            job.push(rank, (rank + 1) % CAPACITY)
        for worker in job.workers.values():
            worker.receive()


@pytest.mark.slow
def test_audit_accounts_for_all_push_sum_mass_despite_concurrent_transfers():
    """Two rounds of messages are sent during the audit.

    Message details and running totals are double-buffered, so only the second round overwrites the entry that the audit
    has already selected.
    """
    moment, balanced = 0, 0
    while True:
        moment += 1
        job = Job()
        twice_around(job)
        view = Interrupted(job, moment, twice_around)
        ledger = audit(view, CAPACITY)
        assert ledger.balanced, (moment, ledger)
        balanced += 1
        if view._left > 0:
            break
    assert balanced > CAPACITY * control_block.word_count(CAPACITY)


def test_audit_of_busy_job_succeeds_despite_many_exited_workers():
    """Mass is transferred every 1,000 reads, and the control blocks of the exited workers alone take more reads."""
    job = Job()
    for _ in range(30):
        job.restart(1)
    for worker in job.workers.values():
        worker.discover()

    class Busy(Interrupted):
        def read(self, words, index):
            self._left = self._left - 1 or 1000
            if self._left == 1000:
                twice_around(job)
            return words[index]

    assert audit(Busy(job, 1000, twice_around), CAPACITY, attempts=5).balanced


def test_audit_times_out_without_consistent_snapshot():
    job = Job()

    class Restless(Interrupted):
        def read(self, words, index):
            if index == 0:
                twice_around(job)
            return words[index]

    with pytest.raises(TimeoutError, match=r"consistent snapshot .* in 5 attempts"):
        audit(Restless(job, 0, twice_around), CAPACITY, attempts=5)
    with pytest.raises(TimeoutError, match=r"consistent snapshot .* in 1 attempt"):
        audit(Restless(job, 0, twice_around), CAPACITY, timeout_s=0)
