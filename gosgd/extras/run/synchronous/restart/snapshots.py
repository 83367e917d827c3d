"""States of the training on the board, for a rank that is restarted or joins."""

from __future__ import annotations

from typing import Any, NamedTuple

from gosgd.extras.run.ranks.board import Board, only_for
from gosgd.extras.run.ranks.history import History
from gosgd.extras.run.ranks.status import Position, Status
from gosgd.extras.run.ranks.tensor_records import decode, encode
from gosgd.extras.run.synchronous.balancing.division import Plan
from gosgd.extras.run.synchronous.step.step_group import GroupMember
from gosgd.gossip.methods.balanced_sync.commits import CommitState
from gosgd.gossip.weights.state_tree import from_tree, to_tree

COMPLETE = "training-complete"
"""The record with the position at which the members have completed the script."""


class GroupMembership(NamedTuple):
    """What a process needs beside the state of the script to continue as the members do.

    Attributes:
        updates: the optimizer steps in that state.
        used: the numbers of the models that have been trained.
        step_start: the position at which the members have begun their present step.
        is_of_step_start: whether that step has had no update yet.
    """

    updates: int
    used: set[int]
    seats: dict[int, GroupMember]
    standing: CommitState
    plan: Plan
    step_start: Position
    is_of_step_start: bool

    def is_at(self, position: Position) -> bool:
        """Return whether the state is the one with which a step begins at a position."""
        return self.is_of_step_start and self.step_start == position


class StateSnapshot(NamedTuple):
    """A state and its place in the script.

    Attributes:
        state: from `ScriptState.read`.
        membership: what else a rank needs to go on as the members do, if the snapshot is sent to it.
    """

    position: Position
    state: dict[str, Any]
    membership: GroupMembership | None = None


class Snapshots:
    """Stores snapshots: those *kept* at an evaluation, and those *sent* to one process, which removes them."""

    def __init__(self, board: Board) -> None:
        self._board = board
        self._history = History(board, "kept-state-")

    def write(self, name: str, snapshot: StateSnapshot, is_news: bool = True) -> None:
        """Write a snapshot, unless its name exists. Without `is_news` it stays on this host."""
        tree, tensors = to_tree(snapshot.state)
        about = snapshot.position, tree, list(tensors), snapshot.membership
        self._board.put_parts(name, *encode(about, list(tensors.values())), is_news)  # type: ignore[arg-type]

    def read(self, name: str) -> StateSnapshot | None:
        """Return a snapshot whose tensors are views of its record, or None if there is none."""
        record = self._board.map(name)
        if record is None:
            return None
        (position, tree, names, membership), tensors = decode(record)
        return StateSnapshot(position, from_tree(tree, dict(zip(names, tensors, strict=True))), membership)

    def has_kept(self, position: Position) -> bool:
        """Return whether the state of a position is kept."""
        return self._board.has(self._history.record(position))

    def keep(self, snapshot: StateSnapshot, is_news: bool) -> None:
        """Keep a snapshot, and remove the oldest ones if they take too much space."""
        self.write(self._history.record(snapshot.position), snapshot, is_news)
        self._history.remove_oldest()

    def kept(self, position: Position) -> StateSnapshot | None:
        """Return the snapshot of a position, or None if it is not kept."""
        return self.read(self._history.record(position))

    def all_kept(self) -> list[StateSnapshot]:
        """Return the snapshots of all positions."""
        return [snapshot for snapshot in map(self.kept, self._history.positions()) if snapshot is not None]


def answer_record(rank: int, process: Status, position: Position, at_once: bool) -> str:
    """Return the name of the snapshot that a process has asked for at a position, for use at once or for a step."""
    return only_for(process.host, f"state-{'now' if at_once else 'of-step'}-for-{rank}.{process.generation}-{position}")


def admission_record(rank: int, process: Status, position: Position) -> str:
    """Return the name of the snapshot with which a process becomes a member at a position."""
    return only_for(process.host, f"admission-of-{rank}.{process.generation}-{position}")


def due_record(snapshot: str) -> str:
    """Return the name of the record that tells all hosts that a snapshot will be sent."""
    return f"due-{snapshot}"


def invitation_record(position: Position) -> str:
    """Return the name of the record with which a restarted process joins the all-reduce at a position."""
    return f"invitation-at-{position}"


def weights_record(fingerprint: str) -> str:
    """Return the name of the record with the position at which the members have had some weights."""
    return f"weights-{fingerprint}"
