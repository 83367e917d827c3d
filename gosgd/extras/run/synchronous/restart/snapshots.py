"""Snapshots of the training state, stored on the board for ranks that restart or join."""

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
"""Name of the board record that holds the position at which the active ranks finished the script."""


class GroupMembership(NamedTuple):
    """What a process needs, besides the script's state, to continue in sync with the active ranks.

    Attributes:
        updates: the number of optimizer steps applied to the state that is sent.
        used: the indices of the DDP models that have been trained.
        step_start: the position at which the active ranks began their current step.
        is_of_step_start: whether no optimizer step has run since `step_start`.
    """

    updates: int
    used: set[int]
    seats: dict[int, GroupMember]
    standing: CommitState
    plan: Plan
    step_start: Position
    is_of_step_start: bool

    def is_at(self, position: Position) -> bool:
        """Return whether the state is that of the start of the step at `position`."""
        return self.is_of_step_start and self.step_start == position


class StateSnapshot(NamedTuple):
    """The training state at one position in the script.

    Attributes:
        state: the result of `ScriptState.read`.
        membership: what the receiver needs to join the active ranks; set only in snapshots sent to one process.
    """

    position: Position
    state: dict[str, Any]
    membership: GroupMembership | None = None


class StepSnapshots:
    """Stores snapshots on the board. They are either kept for an evaluation, or sent to a process that deletes them."""

    def __init__(self, board: Board) -> None:
        self._board = board
        self._history = History(board, "kept-state-")

    def write(self, name: str, snapshot: StateSnapshot, is_news: bool = True) -> None:
        """Write a snapshot unless one with this name exists. It is copied to other hosts only if `is_news` is true."""
        tree, tensors = to_tree(snapshot.state)
        about = snapshot.position, tree, list(tensors), snapshot.membership
        self._board.put_parts(name, *encode(about, list(tensors.values())), is_news)  # type: ignore[arg-type]

    def read(self, name: str) -> StateSnapshot | None:
        """Return a snapshot whose tensors are views of the memory-mapped record, or None if it does not exist."""
        record = self._board.map(name)
        if record is None:
            return None
        (position, tree, names, membership), tensors = decode(record)
        return StateSnapshot(position, from_tree(tree, dict(zip(names, tensors, strict=True))), membership)

    def has_kept(self, position: Position) -> bool:
        return self._board.has(self._history.record(position))

    def keep(self, snapshot: StateSnapshot, is_news: bool) -> None:
        """Store a snapshot under its position, and evict the oldest snapshots if they take too much space."""
        self.write(self._history.record(snapshot.position), snapshot, is_news)
        self._history.remove_oldest()

    def kept(self, position: Position) -> StateSnapshot | None:
        return self.read(self._history.record(position))

    def all_kept(self) -> list[StateSnapshot]:
        return [snapshot for snapshot in map(self.kept, self._history.positions()) if snapshot is not None]


def answer_record(rank: int, process: Status, position: Position, at_once: bool) -> str:
    """Return the record name for a requested snapshot. `at_once` means that it is for an evaluation, not a step."""
    return only_for(process.host, f"state-{'now' if at_once else 'of-step'}-for-{rank}.{process.generation}-{position}")


def admission_record(rank: int, process: Status, position: Position) -> str:
    """Return the record name for the snapshot that admits a process as an active rank at `position`."""
    return only_for(process.host, f"admission-of-{rank}.{process.generation}-{position}")


def due_record(snapshot: str) -> str:
    """Return the name of the record that tells all hosts that a snapshot will be sent."""
    return f"due-{snapshot}"


def invitation_record(position: Position) -> str:
    return f"invitation-at-{position}"


def weights_record(fingerprint: str) -> str:
    """Return the name of the record that maps a fingerprint of the weights to the position at which they occurred."""
    return f"weights-{fingerprint}"
