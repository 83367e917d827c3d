"""Agreement on the members of the next process group, without a leader and without a store.

Every member posts a `Note` that the others read, sooner or later. A member without a group posts the quorum that it
wishes for, and enters it when all its members have posted the same wish. A quorum is *confirmed* when all its members
have the state of the training.

A member wishes only for a quorum with a majority of the newest confirmed one, and of each that was entered since
(dynamic voting, Jajodia and Mutchler 1990). So of a split network at most one side goes on.

Nothing here waits, so that a test can try every interleaving.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from pydantic import BaseModel, ConfigDict

from gosgd.gossip.communication.membership.failure_detector import Liveness
from gosgd.gossip.communication.membership.member import WorkerId

Voter = TypeVar("Voter")


class Seat(NamedTuple):
    """A member in a quorum.

    Attributes:
        attempt: number of quorums that it has entered before. So no two quorums are equal.
        address: at which other hosts test whether it lives; None in a job on one host.
    """

    member: WorkerId
    attempt: int
    address: tuple[str, int] | None = None


class Quorum(NamedTuple):
    """The members of a process group in the order of their ranks in it. A later quorum has a higher number."""

    number: int
    seats: tuple[Seat, ...]

    @property
    def members(self) -> list[WorkerId]:
        return [seat.member for seat in self.seats]


class Departure(NamedTuple):
    """A member makes no more steps.

    Attributes:
        steps: that its weights contain.
        holds_model: whether it reports the final model; None until it has decided.
    """

    steps: int
    holds_model: bool | None = None


class Note(BaseModel):
    """All that a member tells the others. A later note replaces an earlier one, so notes may be lost or repeated.

    Attributes:
        has_state: whether the training could continue from this member's state.
        wish: the quorum that it wants to enter, or has entered.
        awaits: the members for whose steps it waits before it can wish for a quorum.
        confirmed: the newest confirmed quorum that it knows of.
        unconfirmed: later quorums that it knows to have been entered.
        records: for the connection of the process group; they are valid for `wish`.
    """

    model_config = ConfigDict(frozen=True)

    seat: Seat
    has_state: bool = False
    wish: Quorum | None = None
    entered: bool = False
    awaits: tuple[WorkerId, ...] = ()
    confirmed: Quorum | None = None
    unconfirmed: tuple[Quorum, ...] = ()
    records: tuple[tuple[str, str], ...] = ()
    departure: Departure | None = None

    @property
    def seeks(self) -> bool:
        """Whether the member is looking for a quorum."""
        return not self.entered and self.departure is None


class Others(Protocol):
    """How a member reaches the others."""

    def post(self, note: Note) -> None:
        """Replace the note of this member."""

    def notes(self) -> Mapping[WorkerId, Note]:
        """Return the newest known note of each other member, also of those that have ended."""

    def liveness(self, seat: Seat) -> Liveness:
        """Return what is known of the process of another member."""


class Agreement:
    """The part of one member in the choice of quorums.

    Attributes:
        note: what it has posted last.
        obstacle: why the last call of `poll` could not wish for a quorum, for the user; empty if it could.
    """

    def __init__(self, others: Others, seat: Seat, has_state: bool) -> None:
        self._others = others
        self._worker_id = seat.member
        self._passed_over: set[WorkerId] = set()
        self.obstacle = ""
        self.note = Note(seat=seat, has_state=has_state)
        # A restarted member must not forget that other hosts may be training.
        confirmed, unconfirmed = self._known_quorums(others.notes())
        self.change(confirmed=confirmed, unconfirmed=unconfirmed)
        others.post(self.note)

    def change(self, **fields: Any) -> None:
        """Post the note with other values in some fields."""
        if any(getattr(self.note, name) != value for name, value in fields.items()):
            self.note = self.note.model_copy(update=fields)
            self._others.post(self.note)

    # ---- without a quorum

    def poll(self, patient: bool = True) -> Quorum | None:
        """Enter the wished quorum and return it if all its members agree. Otherwise bring the wish up to date.

        Args:
            patient: whether to wait for members that respond, but are still busy with a step or an evaluation.
        """
        notes = self._others.notes()
        wish = self.note.wish
        if wish is not None and not self._dissenters(wish, notes):
            self._passed_over.clear()
            self.change(entered=True, unconfirmed=(*self.note.unconfirmed, wish))
            return wish
        self._wish({**notes, self._worker_id: self.note}, patient)
        return None

    def pass_over_dissenter(self) -> None:
        """Go on without one member that keeps wishing for another quorum, as it does if it cannot reach all."""
        notes = self._others.notes()
        dissenters = [] if self.note.wish is None else self._dissenters(self.note.wish, notes)
        if not dissenters:
            self._passed_over.clear()
            return
        earlier = self.note.confirmed.members if self.note.confirmed else []
        self._passed_over.add(max(dissenters, key=lambda member: (member not in earlier, member)))

    def _dissenters(self, wish: Quorum, notes: Mapping[WorkerId, Note]) -> list[WorkerId]:
        others = [member for member in wish.members if member != self._worker_id]
        return [member for member in others if member not in notes or notes[member].wish != wish]

    def _wish(self, notes: Mapping[WorkerId, Note], patient: bool) -> None:
        confirmed, unconfirmed = self._known_quorums(notes)
        earlier = [confirmed, *unconfirmed] if confirmed else [*unconfirmed]
        voters = {seat.member: seat for quorum in earlier for seat in quorum.seats}
        seats = voters | {member: note.seat for member, note in notes.items()}
        liveness = {member: self._liveness(seat, notes.get(member)) for member, seat in seats.items()}
        responding = [member for member in sorted(seats) if liveness[member] is Liveness.RESPONDS]
        candidates = [member for member in responding if member in notes and self._is_available(notes[member])]
        busy = [member for member in responding if member in voters and member not in candidates]
        liveness |= dict.fromkeys(busy, Liveness.FROZEN)  # they, too, will see what has been decided without them

        self.obstacle = ""
        if busy and patient:
            self.obstacle = f"{_describe(busy)} to finish a step"
        elif not any(notes[member].has_state for member in candidates):
            self.obstacle = "a worker that has weights"
        for quorum in earlier:
            if not self.obstacle and not may_succeed(quorum.members, candidates, liveness, quorum is confirmed):
                missing = [one for one in quorum.members if one not in candidates and liveness[one] != Liveness.ENDED]
                self.obstacle = f"{_describe(missing)}, which may be training without it"
        number = 1 + max((quorum.number for quorum in earlier), default=0)
        wish = None if self.obstacle else Quorum(number, tuple(seats[member] for member in candidates))
        awaits = tuple(member for member in busy if member in notes)
        self.change(wish=wish, awaits=awaits, confirmed=confirmed, unconfirmed=unconfirmed)

    def _is_available(self, note: Note) -> bool:
        """Return whether a member can be in the wish of this one. It may have seen the agreement first."""
        return note.seeks or (note.wish is not None and note.wish == self.note.wish)

    def _liveness(self, seat: Seat, note: Note | None) -> Liveness:
        if seat.member == self._worker_id:
            return Liveness.RESPONDS
        if note is not None and note.departure is not None:
            return Liveness.ENDED
        liveness = self._others.liveness(seat)
        passed_over = liveness is Liveness.RESPONDS and seat.member in self._passed_over
        return Liveness.UNREACHABLE if passed_over else liveness

    def _known_quorums(self, notes: Mapping[WorkerId, Note]) -> tuple[Quorum | None, tuple[Quorum, ...]]:
        """Return the newest confirmed quorum, and those that were entered later, except for the present wish."""
        every = [self.note, *notes.values()]
        confirmed = max((note.confirmed for note in every if note.confirmed), default=None)
        later = {quorum for note in every for quorum in note.unconfirmed if not confirmed or quorum > confirmed}
        return confirmed, tuple(sorted(later - {self.note.wish}))

    # ---- in a quorum

    def confirm(self) -> None:
        """Record that all members of the entered quorum have the state of the training."""
        self.change(confirmed=self.note.wish, unconfirmed=(), has_state=True, records=())

    def reason_to_give_up(self) -> str:
        """Return why the entered quorum cannot complete its operations; empty if nothing speaks against it."""
        quorum = self.note.wish
        assert quorum is not None and self.note.entered
        notes = self._others.notes()
        for seat in quorum.seats:
            if seat.member == self._worker_id:
                continue
            note = notes.get(seat.member)
            liveness = self._liveness(seat, note)
            if liveness is not Liveness.RESPONDS:
                return f"worker {seat.member.rank} {_WHAT_HAPPENED[liveness]}"
            if note is None or note.wish != quorum:
                return f"worker {seat.member.rank} has left the group"
        if any(note.confirmed and note.confirmed > quorum for note in notes.values()):
            return "other workers have formed a new process group"
        return ""

    def has_applicant(self) -> bool:
        """Return whether a member outside the entered quorum reaches all its members, and waits for them."""
        quorum = self.note.wish
        assert quorum is not None
        return any(
            note.seeks and {*note.awaits} >= {*quorum.members} and self._liveness(note.seat, note) is Liveness.RESPONDS
            for note in self._others.notes().values()
        )

    def give_up(self) -> None:
        """Leave the entered quorum, and seek another one."""
        seat = self.note.seat
        self.change(seat=seat._replace(attempt=seat.attempt + 1), wish=None, entered=False, awaits=(), records=())


_WHAT_HAPPENED = {
    Liveness.ENDED: "has ended",
    Liveness.FROZEN: "does not respond",
    Liveness.UNREACHABLE: "is unreachable",
}


def may_succeed(
    members: Sequence[Voter], candidates: Collection[Voter], liveness: Mapping[Voter, Liveness], needs_member: bool
) -> bool:
    """Return whether the candidates have a majority of a quorum's members that could be in another group.

    Of two equal halves, the one with the lowest member wins.

    Args:
        needs_member: whether to wait for frozen members if no other is left, because only they have the newest state.
    """
    living = [member for member in members if liveness[member] is not Liveness.ENDED]
    voters = [member for member in living if liveness[member] is not Liveness.FROZEN]
    if not voters:
        return not (living and needs_member)
    votes = sum(member in candidates for member in voters)
    return 2 * votes > len(voters) or (2 * votes == len(voters) and voters[0] in candidates)


def _describe(members: Collection[WorkerId]) -> str:
    ranks = ", ".join(str(member.rank) for member in members)
    return f"workers {ranks}" if len(members) > 1 else f"worker {ranks}"
