"""The client side of a restart: a replaying process requests state from the active ranks (see recovery_server.py).

The process never overtakes the active ranks. If they are waiting for it, it computes their current step and joins their
all-reduce. Otherwise it requests admission once it has nearly caught up, and they admit it at the start of their next
step. Until then, it requests their state whenever the script needs real weights.
"""

import pickle
from collections.abc import Callable
from typing import NamedTuple

from gosgd.extras.run import deviations
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import NEVER, START, Position, Status
from gosgd.extras.run.synchronous.restart.positions import FIRST_POSITION
from gosgd.extras.run.synchronous.restart.published_status import update_status
from gosgd.extras.run.synchronous.restart.snapshots import (
    COMPLETE,
    GroupMembership,
    StateSnapshot,
    StepSnapshots,
    admission_record,
    answer_record,
    due_record,
    invitation_record,
    weights_record,
)
from gosgd.extras.run.synchronous.restart.state_machine import Rejoin, StateMachine
from gosgd.gossip.communication.queue.first_weights import JobOverError


class NoMemberLeftError(RuntimeError):
    """No surviving process has the training state."""


class PeerAnswer(NamedTuple):
    """The state that an active rank has sent for a step. If `admits` is true, the receiver is now active too."""

    snapshot: StateSnapshot
    admits: bool


class CatchUp:
    """Requests the training state from the active ranks and waits for it, in a process that is catching up.

    `has_newer_state` is true if the requested state was unavailable, and that of a later position came instead.
    """

    def __init__(
        self, ranks: Ranks, machine: StateMachine, read_checkpoint: Callable[[], StateSnapshot | None]
    ) -> None:
        self._ranks = ranks
        self._machine = machine
        self._board = ranks.board
        self._snapshots = StepSnapshots(ranks.board)
        self._read_checkpoint = read_checkpoint
        self._has_whole_state = False
        self._used_at = NEVER
        self.has_newer_state = False

    def _members(self) -> list[Status | None]:
        """Return the status of each peer that has the training state, or is an initial rank that is still starting."""
        ranks, found = self._ranks, []
        for rank, status in ranks.others().items():
            is_starting = rank < ranks.size and (status is None or max(status.position, status.earlier) == START)
            if (is_starting and not ranks.is_lost(rank, status)) or (
                status is not None and status.in_exchange and ranks.may_return(rank, status)
            ):
                found.append(status)
        return found

    def position_of_weights(self, fingerprint: str) -> Position:
        """Return the position at which the job's weights had this fingerprint, or the first position if none did."""
        record = self._board.get(weights_record(fingerprint))
        position: Position = FIRST_POSITION.for_status() if record is None else pickle.loads(record)
        return position

    def has_members(self) -> bool:
        return bool(self._members())

    def wait_for_first_step(self) -> None:
        """Wait until an active rank has begun a step, or until no active rank is left."""

        def has_begun() -> bool:
            members = self._members()
            return not members or any(status is not None and status.met > START for status in members)

        self._ranks.wait(has_begun)

    def members_are_past(self, position: Position) -> bool:
        """Return whether the active ranks have trained beyond `position`."""
        reached = [status.position for status in self._members() if status is not None]
        # A rank that has finished the script reports the position `NEVER` until it exits.
        return any(position < other < NEVER for other in [*reached, self.end])

    @property
    def end(self) -> Position:
        """The position at which the other ranks finished the script, or `NEVER` if they have not."""
        record = self._board.get(COMPLETE)
        return NEVER if record is None else pickle.loads(record)

    def _raise_unless_rank_0_can_finish(self) -> None:
        """Raise an error because no active rank is left, unless training is complete and this is rank 0."""
        if self.end == NEVER:
            raise NoMemberLeftError
        if self._ranks.rank:  # only rank 0 still has to save the model
            raise JobOverError("the other ranks have completed the script")

    def wait_at_step_start(self, may_apply: bool, lead: int) -> PeerAnswer | None:
        """Wait for the active ranks to send their state for this step. Return None if they pass the step instead.

        See `StateMachine.on_members_seen` for the arguments.
        """
        machine, ranks, own = self._machine, self._ranks, self._ranks.own
        admission = admission_record(ranks.rank, own, own.position)
        answer = answer_record(ranks.rank, own, own.position, at_once=False)
        self._used_at = NEVER
        found: list[PeerAnswer] = []

        def is_decided() -> bool:
            members = self._members()  # read before the admission record, which a peer writes before it advances
            met = max((status.met for status in members if status is not None), default=START)
            name = admission if self._board.has(due_record(admission)) else answer if own.needs is not None else None
            if name is not None and (snapshot := self._snapshots.read(name)) is not None:
                self._board.remove(name)
                found.append(PeerAnswer(snapshot, admits=name == admission))
                return True
            if not members:
                self._raise_unless_rank_0_can_finish()
                return True
            rejoin = machine.on_members_seen(met, is_admitted=name == admission, may_apply=may_apply, lead=lead)
            needs = own.position if rejoin is Rejoin.AWAIT_STATE else None
            if (machine.applies_at, needs) != (own.wants, own.needs) or own.needs_at_once:
                own.needs, own.needs_at_once = needs, False
                update_status(ranks, machine)
                ranks.announce()
            return rejoin is Rejoin.LATER

        ranks.wait(is_decided)
        own.needs = None
        if not found:
            return None
        self._has_whole_state, self.has_newer_state = True, False
        return found[0]

    def wait_for_invitation(self) -> GroupMembership | None:
        """Wait for an invitation to the pending all-reduce. Return None if the active ranks move past it first."""
        position = self._ranks.own.position
        name = invitation_record(position)

        def are_past() -> bool:
            members = [status for status in self._members() if status is not None]
            return not members or any(status.position > position for status in members)

        self._ranks.announce()
        self._ranks.wait(lambda: self._board.has(name) or are_past())
        return None if are_past() else pickle.loads(self._board.get(name) or b"")

    def kept_state(self) -> StateSnapshot | None:
        """Return the weights that the active ranks stored at the current position, or None."""
        return self._snapshots.kept(self._ranks.own.position)

    def states_for_use(self, warns: bool) -> list[StateSnapshot]:
        """Return the snapshots to load, in order, before the script evaluates or saves its model.

        Args:
            warns: whether to warn if only newer weights are available, because they would change the script's results.
        """
        ranks, own = self._ranks, self._ranks.own
        if self._used_at == own.position:
            return []
        self._used_at = own.position
        has_been_here = own.position < own.earlier
        found, kept = [], self._snapshots.kept(own.position)
        if (kept is None or "optimizers" not in kept.state) and not (has_been_here and self._has_whole_state):
            found.append(self._request_state())
            self._has_whole_state = True
            kept = self._snapshots.kept(own.position)
        found += [] if kept is None else [kept]
        self.has_newer_state = not found or not _has_weights_of(found[-1], own.position)
        if kept is None and has_been_here and warns and self._board.put(f"warned-of-weights-{ranks.rank}"):
            deviations.warn(
                f"the restarted rank {ranks.rank} repeats early evaluations with newer weights, because the original"
                " weights were too large to keep or were lost with their host; the best result that it tracks may"
                " differ from that of the other ranks"
            )
        self._machine.on_evaluation_weights(own.position)
        update_status(ranks, self._machine)
        ranks.announce()
        return found

    def _request_state(self) -> StateSnapshot:
        ranks, own = self._ranks, self._ranks.own
        name = answer_record(ranks.rank, own, own.position, at_once=True)
        self._board.remove(due_record(name))
        own.needs, own.needs_at_once = own.position, True
        ranks.announce()
        ranks.wait(lambda: self._board.has(name) or not self._members())
        own.needs = None
        snapshot = self._snapshots.read(name)
        self._board.remove(name)
        return snapshot or self.final_state()

    def final_state(self) -> StateSnapshot:
        """Return the state that the other ranks had when they finished the script."""
        self._raise_unless_rank_0_can_finish()
        snapshot = self._read_checkpoint()
        if snapshot is None or snapshot.position != self.end:  # the checkpoint was written on another host
            snapshot = self._snapshots.kept(self.end)
        if snapshot is None:
            raise NoMemberLeftError
        return snapshot


def _has_weights_of(snapshot: StateSnapshot, position: Position) -> bool:
    """Return whether a snapshot has the weights of `position`, even if it was sent during gradient accumulation."""
    membership = snapshot.membership
    return snapshot.position == position or (membership is not None and membership.is_at(position))
