"""Leaderless agreement on the workers of the next process group, without a central store.

Every worker publishes its state as a `QuorumState`, which its peers eventually read. A worker without a group proposes
a quorum, and enters it once all workers in that quorum have made the same proposal. A quorum is *confirmed* when all
its workers have the training state.

A proposal must contain a majority of the latest confirmed quorum, and of every quorum entered since (dynamic voting,
Jajodia and Mutchler 1990). After a network partition, at most one side therefore continues training.

This module never blocks, so that tests can explore every interleaving.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from pydantic import BaseModel, ConfigDict

from gosgd.gossip.communication.membership.failure_detector import Liveness
from gosgd.gossip.communication.membership.member import WorkerId


class QuorumEntry(NamedTuple):
    """One worker of a quorum, the agreed set of workers for a process group."""

    member: WorkerId
    attempt: int  # number of process groups that the worker has left, which tells apart groups of the same workers
    address: tuple[str, int] | None = None  # where other hosts probe the worker's liveness; None on a single host


class Quorum(NamedTuple):
    """The agreed workers of a process group, in rank order. `number` increases each time the group is re-formed."""

    number: int
    seats: tuple[QuorumEntry, ...]

    @property
    def members(self) -> list[WorkerId]:
        return [entry.member for entry in self.seats]


class Departure(NamedTuple):
    """Announces that a worker has stopped training after `steps` steps."""

    steps: int
    holds_model: bool | None = None  # whether this worker writes the final model; None until that is decided


class QuorumState(BaseModel):
    """The membership state that a worker shares with its peers. It is always sent whole, so lost updates do no harm."""

    model_config = ConfigDict(frozen=True)

    seat: QuorumEntry  # ID and address of the worker that this state describes
    has_state: bool = False  # whether training could continue from this worker's weights
    wish: Quorum | None = None  # the worker's proposal for the members of its process group, kept once agreed
    entered: bool = False  # whether all workers listed in `wish` have made the same proposal
    awaits: tuple[WorkerId, ...] = ()  # peers that must finish their step before a new process group can form
    confirmed: Quorum | None = None  # the latest process group in which all workers had received the training state
    unconfirmed: tuple[Quorum, ...] = ()  # process groups agreed after `confirmed`, whose state sync may have failed
    records: tuple[tuple[str, str], ...] = ()  # rendezvous store entries for connecting the process group
    departure: Departure | None = None

    @property
    def is_seeking_quorum(self) -> bool:
        return not self.entered and self.departure is None


class QuorumPeers(Protocol):
    """Interface for sharing membership proposals with the other workers, and for checking which are alive."""

    def post(self, note: QuorumState) -> None:
        """Make this worker's `QuorumState` visible to its peers, replacing the previous version."""

    def notes(self) -> Mapping[WorkerId, QuorumState]:
        """Return the latest `QuorumState` received from every peer, including peers that have exited."""

    def liveness(self, seat: QuorumEntry) -> Liveness:
        """Return whether a peer is responsive, hung, unreachable or has exited."""


class QuorumProtocol:
    """One worker's state machine for agreeing on a quorum: the set of workers in the next process group.

    Attributes:
        wait_reason: text for the log that says whom the last `poll` was waiting for, or an empty string.
    """

    def __init__(self, others: QuorumPeers, seat: QuorumEntry, has_state: bool) -> None:
        self._peers = others
        self._worker_id = seat.member
        self._excluded_workers: set[WorkerId] = set()
        self.wait_reason = ""
        self.note = QuorumState(seat=seat, has_state=has_state)  # the membership state that peers can read
        # Find out which process groups already exist: after a restart, other hosts may still be training.
        confirmed, unconfirmed = self._known_quorums(others.notes())
        self.change(confirmed=confirmed, unconfirmed=unconfirmed)
        others.post(self.note)

    def change(self, **fields: Any) -> None:
        """Update fields of this worker's `QuorumState`, and publish it if anything changed."""
        if any(getattr(self.note, name) != value for name, value in fields.items()):
            self.note = self.note.model_copy(update=fields)
            self._peers.post(self.note)

    # ---- agreeing on the workers of the next process group

    def poll(self, wait_for_busy: bool = True) -> Quorum | None:
        """Return the next process group's members if all of them agree. Otherwise propose again and return None.

        Args:
            wait_for_busy: whether to wait for responsive workers that are still busy with a step or an evaluation.
        """
        states = self._peers.notes()
        proposal = self.note.wish
        if proposal is not None and not self._disagreeing_peers(proposal, states):
            self._excluded_workers.clear()
            self.change(entered=True, unconfirmed=(*self.note.unconfirmed, proposal))
            return proposal
        self._update_proposal({**states, self._worker_id: self.note}, wait_for_busy)
        return None

    def pass_over_dissenter(self) -> None:
        """Break a stalemate by excluding one worker that proposes other members, usually since it cannot reach all."""
        states = self._peers.notes()
        disagreeing_peers = [] if self.note.wish is None else self._disagreeing_peers(self.note.wish, states)
        if not disagreeing_peers:
            self._excluded_workers.clear()
            return
        previous_workers = self.note.confirmed.members if self.note.confirmed else []
        self._excluded_workers.add(max(disagreeing_peers, key=lambda worker: (worker not in previous_workers, worker)))

    def _disagreeing_peers(self, wish: Quorum, states: Mapping[WorkerId, QuorumState]) -> list[WorkerId]:
        peers = [worker for worker in wish.members if worker != self._worker_id]
        return [worker for worker in peers if worker not in states or states[worker].wish != wish]

    def _update_proposal(self, states: Mapping[WorkerId, QuorumState], wait_for_busy: bool) -> None:
        confirmed, unconfirmed = self._known_quorums(states)
        previous_quorums = [confirmed, *unconfirmed] if confirmed else [*unconfirmed]
        voters = {entry.member: entry for quorum in previous_quorums for entry in quorum.seats}
        entries = voters | {worker: state.seat for worker, state in states.items()}
        liveness = {worker: self._liveness(entry, states.get(worker)) for worker, entry in entries.items()}
        responsive_workers = [worker for worker in sorted(entries) if liveness[worker] is Liveness.RESPONDS]
        candidates = [
            worker for worker in responsive_workers if worker in states and self._is_available(states[worker])
        ]
        busy_workers = [worker for worker in responsive_workers if worker in voters and worker not in candidates]
        # Workers still in a step cannot form a competing process group, so leave them out of the majority count.
        liveness |= dict.fromkeys(busy_workers, Liveness.FROZEN)

        self.wait_reason = ""
        if busy_workers and wait_for_busy:
            self.wait_reason = f"{_format_workers(busy_workers)} to finish a step"
        elif not any(states[worker].has_state for worker in candidates):
            self.wait_reason = "a worker that has weights"
        for quorum in previous_quorums:
            if not self.wait_reason and not has_majority(quorum.members, candidates, liveness, quorum is confirmed):
                missing_workers = [
                    worker_id
                    for worker_id in quorum.members
                    if worker_id not in candidates and liveness[worker_id] != Liveness.ENDED
                ]
                self.wait_reason = f"{_format_workers(missing_workers)}, which may be training without it"
        quorum_number = 1 + max((quorum.number for quorum in previous_quorums), default=0)
        proposal = None if self.wait_reason else Quorum(quorum_number, tuple(entries[worker] for worker in candidates))
        awaited_workers = tuple(worker for worker in busy_workers if worker in states)
        self.change(wish=proposal, awaits=awaited_workers, confirmed=confirmed, unconfirmed=unconfirmed)

    def _is_available(self, state: QuorumState) -> bool:
        """Return whether a peer can join this worker's proposed process group: it has none, or has agreed to it."""
        return state.is_seeking_quorum or (state.wish is not None and state.wish == self.note.wish)

    def _liveness(self, seat: QuorumEntry, state: QuorumState | None) -> Liveness:
        if seat.member == self._worker_id:
            return Liveness.RESPONDS
        if state is not None and state.departure is not None:
            return Liveness.ENDED
        liveness = self._peers.liveness(seat)
        is_excluded = liveness is Liveness.RESPONDS and seat.member in self._excluded_workers
        return Liveness.UNREACHABLE if is_excluded else liveness

    def _known_quorums(self, states: Mapping[WorkerId, QuorumState]) -> tuple[Quorum | None, tuple[Quorum, ...]]:
        """Return the latest process group known to have synced its state, and later ones that may be training too."""
        all_states = [self.note, *states.values()]
        confirmed = max((state.confirmed for state in all_states if state.confirmed), default=None)
        unconfirmed = {
            quorum for state in all_states for quorum in state.unconfirmed if not confirmed or quorum > confirmed
        }
        return confirmed, tuple(sorted(unconfirmed - {self.note.wish}))

    # ---- after the workers of the process group have been agreed

    def confirm(self) -> None:
        """Record that all workers in the new process group have received the training state."""
        self.change(confirmed=self.note.wish, unconfirmed=(), has_state=True, records=())

    def abort_reason(self) -> str:
        """Return why the process group can no longer complete collectives, or an empty string if it is healthy."""
        quorum = self.note.wish
        assert quorum is not None and self.note.entered
        states = self._peers.notes()
        for entry in quorum.seats:
            if entry.member == self._worker_id:
                continue
            state = states.get(entry.member)
            liveness = self._liveness(entry, state)
            if liveness is not Liveness.RESPONDS:
                return f"worker {entry.member.rank} {_LIVENESS_DESCRIPTIONS[liveness]}"
            if state is None or state.wish != quorum:
                return f"worker {entry.member.rank} has left the group"
        if any(state.confirmed and state.confirmed > quorum for state in states.values()):
            return "other workers have formed a new process group"
        return ""

    def has_pending_joiner(self) -> bool:
        """Return whether a new worker is waiting to join the process group, and can reach all of its members."""
        quorum = self.note.wish
        assert quorum is not None
        return any(
            state.is_seeking_quorum
            and {*state.awaits} >= {*quorum.members}
            and self._liveness(state.seat, state) is Liveness.RESPONDS
            for state in self._peers.notes().values()
        )

    def give_up(self) -> None:
        """Tell the peers that this worker has left its process group and wants to form a new one."""
        entry = self.note.seat
        self.change(seat=entry._replace(attempt=entry.attempt + 1), wish=None, entered=False, awaits=(), records=())


_LIVENESS_DESCRIPTIONS = {
    Liveness.ENDED: "has ended",
    Liveness.FROZEN: "does not respond",
    Liveness.UNREACHABLE: "is unreachable",
}


def has_majority[Voter](
    members: Sequence[Voter], candidates: Collection[Voter], liveness: Mapping[Voter, Liveness], needs_member: bool
) -> bool:
    """Return whether `candidates` include a majority of an earlier process group's `members`, to prevent split brain.

    Exited and hung workers are not counted. A tie goes to the half with the lowest rank.

    Args:
        needs_member: whether to return False if all surviving members hang, because only they have the latest weights.
    """
    live_workers = [worker for worker in members if liveness[worker] is not Liveness.ENDED]
    voters = [worker for worker in live_workers if liveness[worker] is not Liveness.FROZEN]
    if not voters:
        return not (live_workers and needs_member)
    votes = sum(worker in candidates for worker in voters)
    return 2 * votes > len(voters) or (2 * votes == len(voters) and voters[0] in candidates)


def _format_workers(members: Collection[WorkerId]) -> str:
    ranks = ", ".join(str(worker.rank) for worker in members)
    return f"workers {ranks}" if len(members) > 1 else f"worker {ranks}"
