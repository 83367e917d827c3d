"""The rule by which every member applies every sum of gradients exactly once.

An all-reduce can succeed on some members and fail on others. So a member that has the sum does not apply it yet. It
takes part in a small all-gather, and *commits* the sum if that succeeds. Then every member of the group has the
sum. In the next group, a member whose all-gather has failed learns from the others whether one has committed:
if so, it commits the sum that it holds; if not, nobody has, and the sum is formed again.

Nothing here waits, so that a test can try every interleaving.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple


class Standing(NamedTuple):
    """How far a member is. The members of a new group tell each other.

    Attributes:
        in_job: whether its state is that of a group. Otherwise it is initial, or comes from a checkpoint.
        steps: that its state contains.
        sums: that it has committed since its last step. A loop may have several backward passes for one step.
        committed: name of the last sum that it has committed. Members with the same name have the same state.
        pending: name of a later sum that it has, but has not committed.
    """

    in_job: bool
    steps: int
    sums: int
    committed: str
    pending: str | None = None

    @property
    def progress(self) -> tuple[bool, int, int]:
        """Orders members by how far they are. A running job has priority over any checkpoint."""
        return self.in_job, self.steps, self.sums


class Action(Enum):
    """What a member of a new group does to reach the state of the furthest one."""

    CONTINUE = auto()
    COMMIT = auto()
    """It commits its pending sum."""
    RECEIVE = auto()
    """It takes the state of the furthest member."""


class Commits:
    """The sums of one member.

    Args:
        name: of its initial state, which differs from that of every other member.
    """

    def __init__(self, name: str, steps: int) -> None:
        self.standing = Standing(False, steps, 0, name)
        self._group = ""
        self._count = 0

    def enter_group(self, name: str) -> None:
        """Take note that all members of a new group have one state. No two groups have the same name."""
        self._group, self._count = name, 0
        self.standing = self.standing._replace(in_job=True)

    def sum_arrived(self) -> None:
        """Take note that this member has the next sum of its group. Call it before the all-gather."""
        self._count += 1
        self.standing = self.standing._replace(pending=f"{self._group}/{self._count}")

    def commit(self) -> None:
        """Take note that the pending sum will be applied."""
        standing = self.standing
        assert standing.pending is not None
        self.standing = standing._replace(sums=standing.sums + 1, committed=standing.pending, pending=None)

    def discard(self) -> None:
        """Take note that no member will commit the pending sum."""
        self.standing = self.standing._replace(pending=None)

    def count_step(self, steps: int) -> None:
        """Take note that the optimizer has made a step."""
        self.standing = self.standing._replace(steps=steps, sums=0)

    def received(self, source: Standing) -> None:
        """Take note that this member has taken the state of another one."""
        self.standing = source._replace(pending=None)


def reconcile(standings: Sequence[Standing]) -> tuple[int, list[Action]]:
    """Return the index of the furthest member of a new group, and what each member does."""
    source = max(range(len(standings)), key=lambda index: standings[index].progress)
    furthest = standings[source]

    def action(standing: Standing) -> Action:
        if (standing.committed, standing.steps) == (furthest.committed, furthest.steps):
            return Action.CONTINUE
        return Action.COMMIT if standing.pending == furthest.committed else Action.RECEIVE

    return source, [action(standing) for standing in standings]
