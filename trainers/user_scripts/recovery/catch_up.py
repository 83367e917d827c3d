"""The two sides of a return: a process that repeats the script until it reaches the members, and their help for it.

The process never passes the members. When it is near, it applies, and they admit it at the beginning of their next
step. Until then it asks them for their state wherever the script needs real weights.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Callable
from typing import Any

from gosgd.gossip.queue.joining_and_leaving import JobOverError
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import END, START, Position, Status
from gosgd.trainers.user_scripts.recovery.script_state import ScriptState
from gosgd.trainers.user_scripts.recovery.snapshots import Snapshot, Snapshots, admission_record, answer_record
from gosgd.trainers.user_scripts.synchronous.step_group import StepGroup

_log = logging.getLogger("gosgd")

_COMPLETE = "training-complete"
_ALWAYS_KEPT_BYTES = 2**28
"""A larger model is kept at an evaluation only while a rank is missing, because the others wait for the disk."""
NEVER = Position(END)


class NoMemberLeftError(RuntimeError):
    """No process has the state of the training."""


def _weights_record(state: ScriptState) -> str:
    return f"weights-{state.fingerprint()}"


class Help:
    """What a member does for processes that are not members."""

    def __init__(self, ranks: Ranks, group: StepGroup) -> None:
        self._ranks = ranks
        self._group = group
        self._snapshots = Snapshots(ranks.board)
        self.applicant: tuple[int, int] | None = None
        self._asking: list[tuple[int, Status]] = []

    def look(self) -> None:
        """Read what the other processes want. If the job has gone on elsewhere, stop being a member."""
        ranks, group = self._ranks, self._group
        group.serve()
        self.applicant, self._asking = None, []
        for rank, status in ranks.others().items():
            if status is None:
                continue
            if rank in group.members and group.members[rank].generation in (None, status.generation):
                if status.needs is not None and status.needs_at_once:  # it is admitted, and has not arrived yet
                    self._asking.append((rank, status))
                continue
            if not ranks.responds(rank, status):
                continue
            if status.in_exchange and status.met.step > ranks.own.position.step + 2 and not group.is_waiting:
                group.leave()  # a network has been split, and the other side is further
            if status.wants is not None:
                self.applicant = self.applicant or (rank, status.generation)
            if status.needs is not None:
                self._asking.append((rank, status))

    def answer(self, state: ScriptState, is_waiting: bool) -> None:
        """Send the state to those that have asked for it.

        Args:
            is_waiting: whether this member is in an operation of the script, perhaps because of them.
        """
        ranks = self._ranks
        for rank, status in self._asking:
            assert status.needs is not None
            if status.needs <= ranks.own.position and (is_waiting or status.needs_at_once):
                name = answer_record(rank, status.generation, status.needs)
                if ranks.board.put(f"{name}-due"):
                    self._snapshots.write(name, Snapshot(ranks.own.position, state.read(is_whole=True)))
        self._asking = []

    def admit(self, rank: int, generation: int, state: ScriptState, membership: Callable[[], Any]) -> None:
        """Make a process a member. The lowest member that lives sends it the state."""
        ranks, group = self._ranks, self._group
        lower = [one for one in group.members if one < ranks.rank]
        name = admission_record(rank, generation, ranks.own.position)
        ranks.board.put(f"{name}-due")
        seats = dict(group.members)
        group.admit(rank, generation)
        self.applicant = None

        def will_send(member: int) -> bool:
            status = ranks.status(member)
            return bool(status and status.generation == seats[member].generation and ranks.responds(member, status))

        ranks.wait(lambda: ranks.board.has(f"{name}-sent") or not any(map(will_send, lower)))
        if not ranks.board.has(f"{name}-sent"):
            self._snapshots.write(name, Snapshot(ranks.own.position, state.read(is_whole=True), membership()))
            ranks.board.put(f"{name}-sent")

    def keep(self, state: ScriptState) -> None:
        """Keep the model that the script evaluates or saves, so that a restarted one repeats its decisions."""
        ranks, position = self._ranks, self._ranks.own.position
        self.note_weights(state)
        lacks_founder = not self._group.members.keys() >= set(range(ranks.size))
        if not lacks_founder and state.weight_bytes() > _ALWAYS_KEPT_BYTES:
            return
        if ranks.board.put(f"keeps-{position}-{ranks.own.host}") and not self._snapshots.has_kept(position):
            self._snapshots.keep(Snapshot(position, state.read(is_whole=lacks_founder)), is_news=lacks_founder)

    def note_weights(self, state: ScriptState) -> None:
        """Let a restarted script find this position if it loads these weights, in whatever format it has saved them."""
        self._ranks.board.put(_weights_record(state), pickle.dumps(self._ranks.own.position))

    def steps_of_missing(self) -> dict[int, int]:
        """Return how far the ranks have come that are not members. They have not written the files of later steps."""
        missing = (rank for rank in range(self._ranks.size) if rank not in self._group.members)
        statuses = {rank: self._ranks.status(rank) for rank in missing}
        return {rank: max(one.position, one.earlier).step if one else 0 for rank, one in statuses.items()}

    def all_kept(self) -> list[Snapshot]:
        """Return what `keep` has kept on this host."""
        return self._snapshots.all_kept()

    def complete(self) -> None:
        """Tell a process that returns later where the training has ended."""
        self._ranks.board.put(_COMPLETE, pickle.dumps(self._ranks.own.position))


class CatchUp:
    """A process that is not a member.

    Args:
        read_checkpoint: returns the state in the run directory, if there is one.

    Attributes:
        is_near: whether the members may admit it within a few steps, so that it has to load real batches.
        has_newer_state: whether its last state is of a later place in the script, for lack of the right one.
    """

    def __init__(self, ranks: Ranks, read_checkpoint: Callable[[], Snapshot | None]) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._snapshots = Snapshots(ranks.board)
        self._read_checkpoint = read_checkpoint
        self._has_whole_state = False
        self._used_at = NEVER
        self.is_near = False
        self.has_newer_state = False

    def _members(self) -> list[Status | None]:
        """Return the status of each process that has the state of the training, or has yet to begin with it."""
        ranks, found = self._ranks, []
        for rank, status in ranks.others().items():
            is_founder = rank < ranks.size and (status is None or max(status.position, status.earlier) == START)
            if (is_founder and not ranks.is_lost(rank, status)) or (
                status is not None and status.in_exchange and ranks.may_return(rank, status)
            ):
                found.append(status)
        return found

    def position_of_weights(self, state: ScriptState) -> Position:
        """Return where the members have had the weights with which this script begins, or their first position."""
        record = self._board.get(_weights_record(state))
        position: Position = Position(1, 0, 0) if record is None else pickle.loads(record)
        return position

    def has_members(self) -> bool:
        """Return whether another process has the state of the training."""
        return bool(self._members())

    def members_are_past(self, position: Position) -> bool:
        """Return whether the training has gone on after a position."""
        reached = [status.position for status in self._members() if status is not None]
        return position < max(reached, default=START) or position < self.end < NEVER

    @property
    def end(self) -> Position:
        """The position at which the members have completed the script, or `NEVER`."""
        record = self._board.get(_COMPLETE)
        return NEVER if record is None else pickle.loads(record)

    def _check_job(self) -> None:
        """Call this if no member is left."""
        if self.end == NEVER:
            raise NoMemberLeftError
        if self._ranks.rank:  # scripts save on rank 0
            raise JobOverError("the other ranks have completed the script")

    def begin_step(self, may_apply: bool, lead: int) -> Snapshot | None:
        """Wait until the members are past this step, and return None, or until they send a state for it.

        Args:
            lead: the distance of positions from which on it is near.
        """
        ranks, own = self._ranks, self._ranks.own
        admission = admission_record(ranks.rank, own.generation, own.position)
        answer = answer_record(ranks.rank, own.generation, own.position)
        ranks.behind_until, own.in_step, self._used_at = NEVER, False, NEVER
        found: list[Snapshot | None] = []

        def is_decided() -> bool:
            members = self._members()  # first, because a member moves on only after it has admitted
            met = max((status.met for status in members if status is not None), default=START)
            name = admission if self._board.has(f"{admission}-due") else answer if own.needs is not None else None
            if name is not None and (snapshot := self._snapshots.read(name)) is not None:
                self._board.remove(name)
                found.append(snapshot)
                return True
            if not members:
                self._check_job()
                return True
            self.is_near = met.step - own.position.step <= lead
            is_behind = met > own.position and name != admission
            wants = own.position if self.is_near and may_apply else None
            needs = None if is_behind else own.position
            if (wants, needs) != (own.wants, own.needs) or own.needs_at_once:
                own.wants, own.needs, own.needs_at_once = wants, needs, False
                ranks.announce()
            return is_behind

        ranks.wait(is_decided)
        own.needs = None
        if found and found[0] is not None:
            self._has_whole_state, self.has_newer_state = True, False
            ranks.behind_until = found[0].position
        return found[0] if found else None

    def states_for_use(self) -> list[Snapshot]:
        """Return the snapshots to load in this order, because the script is about to evaluate or save its model."""
        ranks, own = self._ranks, self._ranks.own
        if self._used_at == own.position:
            return []
        self._used_at = own.position
        is_repetition = own.position < own.earlier
        found, kept = [], self._snapshots.kept(own.position)
        if (kept is None or "optimizers" not in kept.state) and not (is_repetition and self._has_whole_state):
            found.append(self._ask())
            self._has_whole_state = True
            kept = self._snapshots.kept(own.position)
        found += [] if kept is None else [kept]
        self.has_newer_state = not is_repetition and found[-1].position != own.position
        if kept is None and is_repetition and self._board.put(f"warned-of-weights-{ranks.rank}"):
            _log.warning(
                "the restarted rank %d repeats early evaluations with newer weights, because the old ones are too large"
                " to keep; its best result so far may differ from that of the job",
                ranks.rank,
            )
        ranks.behind_until = own.position
        ranks.announce()
        return found

    def _ask(self) -> Snapshot:
        ranks, own = self._ranks, self._ranks.own
        name = answer_record(ranks.rank, own.generation, own.position)
        self._board.remove(f"{name}-due")
        own.needs, own.needs_at_once = own.position, True
        ranks.announce()
        ranks.wait(lambda: self._board.has(name) or not self._members())
        own.needs = None
        snapshot = self._snapshots.read(name)
        self._board.remove(name)
        return snapshot or self.final_state()

    def final_state(self) -> Snapshot:
        """Return the state with which the members have completed the script."""
        self._check_job()
        snapshot = self._read_checkpoint()
        if snapshot is None or snapshot.position != self.end:  # they are on other hosts
            snapshot = self._snapshots.kept(self.end)
        if snapshot is None:
            raise NoMemberLeftError
        return snapshot
