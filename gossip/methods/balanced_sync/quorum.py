"""Leaderless agreement on the workers of the next process group, without a central store.

Every worker publishes its state as a `QuorumState`, which its peers eventually read. A worker without a group proposes
a quorum, and enters it once all workers in that quorum have made the same proposal. A quorum is *confirmed* when all
its workers have the training state.

A proposal must contain a majority of the latest confirmed quorum, and of every quorum entered since (dynamic voting,
Jajodia and Mutchler 1990). After a network partition, at most one side therefore continues training.

This module never blocks, so that tests can explore every interleaving.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from pydantic import BaseModel, ConfigDict

from gosgd.gossip.communication.membership.failure_detector import Liveness
from gosgd.gossip.communication.membership.member import WorkerId

Voter = TypeVar("Voter")


class QuorumEntry(NamedTuple):
    """A worker's entry in a quorum.

    Attributes:
        attempt: number of quorums that the worker has entered before, which makes every quorum unique.
        address: where other hosts probe the worker's liveness; None in a single-host job.
    """

    member: WorkerId
    attempt: int
    address: tuple[str, int] | None = None


class Quorum(NamedTuple):
    """The workers of a process group, in group rank order. Later quorums have higher numbers."""

    number: int
    seats: tuple[QuorumEntry, ...]

    @property
    def members(self) -> list[WorkerId]:
        return [seat.member for seat in self.seats]


class Departure(NamedTuple):
    """Announces that a worker has stopped training.

    Attributes:
        steps: the worker's final step count.
        holds_model: whether the worker reports the final model; None until that is decided.
    """

    steps: int
    holds_model: bool | None = None


class QuorumState(BaseModel):
    """A worker's full quorum protocol state. Each note supersedes the last, so lost or duplicate notes are harmless.

    Attributes:
        has_state: whether training could continue from this worker's state.
        wish: the quorum that the worker proposes or has entered.
        awaits: the workers that must finish their step before this worker can propose a quorum.
        confirmed: the latest confirmed quorum known to the worker.
        unconfirmed: later quorums that are known to have been entered.
        records: rendezvous store entries for connecting the process group of `wish`.
    """

    model_config = ConfigDict(frozen=True)

    seat: QuorumEntry
    has_state: bool = False
    wish: Quorum | None = None
    entered: bool = False
    awaits: tuple[WorkerId, ...] = ()
    confirmed: Quorum | None = None
    unconfirmed: tuple[Quorum, ...] = ()
    records: tuple[tuple[str, str], ...] = ()
    departure: Departure | None = None

    @property
    def is_seeking_quorum(self) -> bool:
        return not self.entered and self.departure is None


class QuorumPeers(Protocol):
    """The quorum protocol's interface to the other workers."""

    def post(self, note: QuorumState) -> None:
        """Publish this worker's protocol state, replacing the previous version."""

    def notes(self) -> Mapping[WorkerId, QuorumState]:
        """Return the latest known protocol state of every peer, including peers that have exited."""

    def liveness(self, seat: QuorumEntry) -> Liveness:
        """Return the failure detector's view of a peer."""


class QuorumProtocol:
    """One worker's state machine for the quorum protocol.

    Attributes:
        note: the state that this worker last published.
        obstacle: user-facing reason why the last `poll` could not propose a quorum, or an empty string.
    """

    def __init__(self, others: QuorumPeers, seat: QuorumEntry, has_state: bool) -> None:
        self._others = others
        self._worker_id = seat.member
        self._excluded_workers: set[WorkerId] = set()
        self.obstacle = ""
        self.note = QuorumState(seat=seat, has_state=has_state)
        # Learn the existing quorums first: after a restart, other hosts may still be training.
        confirmed, unconfirmed = self._known_quorums(others.notes())
        self.change(confirmed=confirmed, unconfirmed=unconfirmed)
        others.post(self.note)

    def change(self, **fields: Any) -> None:
        """Update fields of this worker's `QuorumState`, and publish it if anything changed."""
        if any(getattr(self.note, name) != value for name, value in fields.items()):
            self.note = self.note.model_copy(update=fields)
            self._others.post(self.note)

    # ---- seeking a quorum

    def poll(self, patient: bool = True) -> Quorum | None:
        """Enter and return the proposed quorum if all its workers agree. Otherwise update the proposal.

        Args:
            patient: whether to wait for responsive workers that are still busy with a step or an evaluation.
        """
        notes = self._others.notes()
        proposal = self.note.wish
        if proposal is not None and not self._dissenters(proposal, notes):
            self._excluded_workers.clear()
            self.change(entered=True, unconfirmed=(*self.note.unconfirmed, proposal))
            return proposal
        self._update_proposal({**notes, self._worker_id: self.note}, patient)
        return None

    def pass_over_dissenter(self) -> None:
        """Exclude one worker that keeps proposing a different quorum, typically because it cannot reach all peers."""
        notes = self._others.notes()
        dissenters = [] if self.note.wish is None else self._dissenters(self.note.wish, notes)
        if not dissenters:
            self._excluded_workers.clear()
            return
        previous_workers = self.note.confirmed.members if self.note.confirmed else []
        self._excluded_workers.add(max(dissenters, key=lambda worker: (worker not in previous_workers, worker)))

    def _dissenters(self, wish: Quorum, notes: Mapping[WorkerId, QuorumState]) -> list[WorkerId]:
        peers = [worker for worker in wish.members if worker != self._worker_id]
        return [worker for worker in peers if worker not in notes or notes[worker].wish != wish]

    def _update_proposal(self, notes: Mapping[WorkerId, QuorumState], patient: bool) -> None:
        confirmed, unconfirmed = self._known_quorums(notes)
        previous_quorums = [confirmed, *unconfirmed] if confirmed else [*unconfirmed]
        voters = {seat.member: seat for quorum in previous_quorums for seat in quorum.seats}
        seats = voters | {worker: note.seat for worker, note in notes.items()}
        liveness = {worker: self._liveness(seat, notes.get(worker)) for worker, seat in seats.items()}
        responding = [worker for worker in sorted(seats) if liveness[worker] is Liveness.RESPONDS]
        candidates = [worker for worker in responding if worker in notes and self._is_available(notes[worker])]
        busy = [worker for worker in responding if worker in voters and worker not in candidates]
        liveness |= dict.fromkeys(busy, Liveness.FROZEN)  # like paused workers, they will see the new quorum later

        self.obstacle = ""
        if busy and patient:
            self.obstacle = f"{_format_workers(busy)} to finish a step"
        elif not any(notes[worker].has_state for worker in candidates):
            self.obstacle = "a worker that has weights"
        for quorum in previous_quorums:
            if not self.obstacle and not has_majority(quorum.members, candidates, liveness, quorum is confirmed):
                missing = [
                    worker_id
                    for worker_id in quorum.members
                    if worker_id not in candidates and liveness[worker_id] != Liveness.ENDED
                ]
                self.obstacle = f"{_format_workers(missing)}, which may be training without it"
        number = 1 + max((quorum.number for quorum in previous_quorums), default=0)
        proposal = None if self.obstacle else Quorum(number, tuple(seats[worker] for worker in candidates))
        awaits = tuple(worker for worker in busy if worker in notes)
        self.change(wish=proposal, awaits=awaits, confirmed=confirmed, unconfirmed=unconfirmed)

    def _is_available(self, note: QuorumState) -> bool:
        """Return whether a peer is seeking a quorum, or has already entered the quorum that this worker proposes."""
        return note.is_seeking_quorum or (note.wish is not None and note.wish == self.note.wish)

    def _liveness(self, seat: QuorumEntry, note: QuorumState | None) -> Liveness:
        if seat.member == self._worker_id:
            return Liveness.RESPONDS
        if note is not None and note.departure is not None:
            return Liveness.ENDED
        liveness = self._others.liveness(seat)
        is_excluded = liveness is Liveness.RESPONDS and seat.member in self._excluded_workers
        return Liveness.UNREACHABLE if is_excluded else liveness

    def _known_quorums(self, notes: Mapping[WorkerId, QuorumState]) -> tuple[Quorum | None, tuple[Quorum, ...]]:
        """Return the latest confirmed quorum and the quorums entered after it, excluding the current proposal."""
        all_notes = [self.note, *notes.values()]
        confirmed = max((note.confirmed for note in all_notes if note.confirmed), default=None)
        unconfirmed = {
            quorum for note in all_notes for quorum in note.unconfirmed if not confirmed or quorum > confirmed
        }
        return confirmed, tuple(sorted(unconfirmed - {self.note.wish}))

    # ---- after entering a quorum

    def confirm(self) -> None:
        """Record that all workers in the current quorum have the training state."""
        self.change(confirmed=self.note.wish, unconfirmed=(), has_state=True, records=())

    def abort_reason(self) -> str:
        """Return why the current quorum can no longer complete collectives, or an empty string if it is healthy."""
        quorum = self.note.wish
        assert quorum is not None and self.note.entered
        notes = self._others.notes()
        for seat in quorum.seats:
            if seat.member == self._worker_id:
                continue
            note = notes.get(seat.member)
            liveness = self._liveness(seat, note)
            if liveness is not Liveness.RESPONDS:
                return f"worker {seat.member.rank} {_LIVENESS_DESCRIPTIONS[liveness]}"
            if note is None or note.wish != quorum:
                return f"worker {seat.member.rank} has left the group"
        if any(note.confirmed and note.confirmed > quorum for note in notes.values()):
            return "other workers have formed a new process group"
        return ""

    def has_pending_joiner(self) -> bool:
        """Return whether a worker outside the quorum can reach all its workers and is waiting to join."""
        quorum = self.note.wish
        assert quorum is not None
        return any(
            note.is_seeking_quorum
            and {*note.awaits} >= {*quorum.members}
            and self._liveness(note.seat, note) is Liveness.RESPONDS
            for note in self._others.notes().values()
        )

    def give_up(self) -> None:
        """Leave the current quorum and start seeking a new one."""
        seat = self.note.seat
        self.change(seat=seat._replace(attempt=seat.attempt + 1), wish=None, entered=False, awaits=(), records=())


_LIVENESS_DESCRIPTIONS = {
    Liveness.ENDED: "has ended",
    Liveness.FROZEN: "does not respond",
    Liveness.UNREACHABLE: "is unreachable",
}


def has_majority(
    members: Sequence[Voter], candidates: Collection[Voter], liveness: Mapping[Voter, Liveness], needs_member: bool
) -> bool:
    """Return whether the candidates include a majority of a quorum's workers that could still form a rival group.

    A tie goes to the half with the lowest rank.

    Args:
        needs_member: if only paused workers remain, whether to wait for them because they alone have the latest state.
    """
    alive = [worker for worker in members if liveness[worker] is not Liveness.ENDED]
    voters = [worker for worker in alive if liveness[worker] is not Liveness.FROZEN]
    if not voters:
        return not (alive and needs_member)
    votes = sum(worker in candidates for worker in voters)
    return 2 * votes > len(voters) or (2 * votes == len(voters) and voters[0] in candidates)


def _format_workers(members: Collection[WorkerId]) -> str:
    ranks = ", ".join(str(worker.rank) for worker in members)
    return f"workers {ranks}" if len(members) > 1 else f"worker {ranks}"
