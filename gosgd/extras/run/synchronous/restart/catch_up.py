"""The requests of a process that replays the script until it reaches the members. recovery_server.py answers them.

The process never passes the members. If they wait for it, it computes their present step and joins their all-reduce.
Otherwise it applies when it is near, and they admit it at the start of their next step. Until then it asks them for
their state wherever the script needs real weights.
"""

from __future__ import annotations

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
    Snapshots,
    StateSnapshot,
    admission_record,
    answer_record,
    due_record,
    invitation_record,
    weights_record,
)
from gosgd.extras.run.synchronous.restart.state_machine import Rejoin, StateMachine
from gosgd.gossip.communication.queue.first_weights import JobOverError


class NoMemberLeftError(RuntimeError):
    """No process has the state of the training."""


class PeerAnswer(NamedTuple):
    """The state that a member has sent for a step.

    Attributes:
        admits: whether the receiver is a member from now on.
    """

    snapshot: StateSnapshot
    admits: bool


class CatchUp:
    """Asks the members for their state and waits for it, in a process that is not one of them.

    Args:
        read_checkpoint: returns the state in the run directory, if there is one.

    Attributes:
        has_newer_state: whether its last state is of a later place in the script, for lack of the right one.
    """

    def __init__(
        self, ranks: Ranks, machine: StateMachine, read_checkpoint: Callable[[], StateSnapshot | None]
    ) -> None:
        self._ranks = ranks
        self._machine = machine
        self._board = ranks.board
        self._snapshots = Snapshots(ranks.board)
        self._read_checkpoint = read_checkpoint
        self._has_whole_state = False
        self._used_at = NEVER
        self.has_newer_state = False

    def _members(self) -> list[Status | None]:
        """Return the status of each process that has the state of the training, or has yet to begin with it."""
        ranks, found = self._ranks, []
        for rank, status in ranks.others().items():
            is_starting = rank < ranks.size and (status is None or max(status.position, status.earlier) == START)
            if (is_starting and not ranks.is_lost(rank, status)) or (
                status is not None and status.in_exchange and ranks.may_return(rank, status)
            ):
                found.append(status)
        return found

    def position_of_weights(self, fingerprint: str) -> Position:
        """Return where the members have had the weights with which this script begins, or their first position."""
        record = self._board.get(weights_record(fingerprint))
        position: Position = FIRST_POSITION.for_status() if record is None else pickle.loads(record)
        return position

    def has_members(self) -> bool:
        """Return whether another process has the state of the training."""
        return bool(self._members())

    def wait_for_first_step(self) -> None:
        """Wait until a member has begun a step, or none is left."""

        def has_begun() -> bool:
            members = self._members()
            return not members or any(status is not None and status.met > START for status in members)

        self._ranks.wait(has_begun)

    def members_are_past(self, position: Position) -> bool:
        """Return whether the training has gone on after a position."""
        reached = [status.position for status in self._members() if status is not None]
        # A member that has completed the script is at `NEVER` until its process ends.
        return any(position < other < NEVER for other in [*reached, self.end])

    @property
    def end(self) -> Position:
        """The position at which the members have completed the script, or `NEVER`."""
        record = self._board.get(COMPLETE)
        return NEVER if record is None else pickle.loads(record)

    def _check_job(self) -> None:
        """With no member left, raise an error unless this is rank 0 and the training is complete."""
        if self.end == NEVER:
            raise NoMemberLeftError
        if self._ranks.rank:  # scripts save on rank 0
            raise JobOverError("the other ranks have completed the script")

    def wait_at_step_start(self, may_apply: bool, lead: int) -> PeerAnswer | None:
        """Wait until the members are past this step, and return None, or until they send a state for it.

        The arguments are those of `StateMachine.on_members_seen`.
        """
        machine, ranks, own = self._machine, self._ranks, self._ranks.own
        admission = admission_record(ranks.rank, own, own.position)
        answer = answer_record(ranks.rank, own, own.position, at_once=False)
        self._used_at = NEVER
        found: list[PeerAnswer] = []

        def is_decided() -> bool:
            members = self._members()  # first, because a member moves on only after it has admitted
            met = max((status.met for status in members if status is not None), default=START)
            name = admission if self._board.has(due_record(admission)) else answer if own.needs is not None else None
            if name is not None and (snapshot := self._snapshots.read(name)) is not None:
                self._board.remove(name)
                found.append(PeerAnswer(snapshot, admits=name == admission))
                return True
            if not members:
                self._check_job()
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
        """Wait until the members invite this process to its next all-reduce. Return None once they are past that."""
        position = self._ranks.own.position
        name = invitation_record(position)

        def are_past() -> bool:
            members = [status for status in self._members() if status is not None]
            return not members or any(status.position > position for status in members)

        self._ranks.announce()
        self._ranks.wait(lambda: self._board.has(name) or are_past())
        return None if are_past() else pickle.loads(self._board.get(name) or b"")

    def kept_state(self) -> StateSnapshot | None:
        """Return the weights that the members have kept at the current position."""
        return self._snapshots.kept(self._ranks.own.position)

    def states_for_use(self, warns: bool) -> list[StateSnapshot]:
        """Return the snapshots to load in this order, because the script is about to evaluate or save its model.

        Args:
            warns: whether newer weights would change what the script sees.
        """
        ranks, own = self._ranks, self._ranks.own
        if self._used_at == own.position:
            return []
        self._used_at = own.position
        has_been_here = own.position < own.earlier
        found, kept = [], self._snapshots.kept(own.position)
        if (kept is None or "optimizers" not in kept.state) and not (has_been_here and self._has_whole_state):
            found.append(self._ask())
            self._has_whole_state = True
            kept = self._snapshots.kept(own.position)
        found += [] if kept is None else [kept]
        self.has_newer_state = not found or not _is_of(found[-1], own.position)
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

    def _ask(self) -> StateSnapshot:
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
        """Return the state with which the members have completed the script."""
        self._check_job()
        snapshot = self._read_checkpoint()
        if snapshot is None or snapshot.position != self.end:  # they are on other hosts
            snapshot = self._snapshots.kept(self.end)
        if snapshot is None:
            raise NoMemberLeftError
        return snapshot


def _is_of(snapshot: StateSnapshot, position: Position) -> bool:
    """Return whether a snapshot has the weights of a position. Its sender may have accumulated batches since."""
    membership = snapshot.membership
    return snapshot.position == position or (membership is not None and membership.is_at(position))
