"""What each process of a script tells the others about itself."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from gosgd.launch.diagnosis.waits import SequenceNumbers, Wait

END = 2**62
"""Stands for the end of an epoch or of a training in a `Position`."""


class Position(NamedTuple):
    """A place in the run of a script, which has the same name in all its processes. Later places are greater.

    Attributes:
        training: counts from 1; it is 0 before the first training.
    """

    training: int = 0
    epoch: int = 0
    step: int = 0

    def __str__(self) -> str:
        return ".".join(map(str, self))


START = Position()
NEVER = Position(END)


@dataclass
class Status:
    """The state of one process.

    Attributes:
        generation: number of earlier processes with this rank.
        host: identifies the job directory of its host.
        port: at which other hosts test whether it lives.
        earlier: the farthest position of the earlier processes.
        in_step: whether the others wait for it. A restarted process is not in step until it has caught up.
        in_exchange: whether it is a member of the exchange, for which that waits at its end.
        has_weights: whether its weights belong to the consensus.
        holds_results: whether it has results of collective operations that are not on the board.
        operations: for each team, by its name, how many collective operations of the script this rank has begun.
        ended: whether its script has ended.
        all_begun: if it has run to its end, all operations that it has begun; see `WaitTracker`.
        waits_in: the operation in which it was waiting at this announcement.
        wants: the position whose consensus it is waiting for. With `balanced_sync`: at which it asks to be admitted.
        met: the last position at which it has got the consensus. With `balanced_sync`: has begun a step as a member.
        needs: the position for which it needs the state of the members of `balanced_sync`.
        needs_at_once: whether they send it also if they are not waiting for this process.
        saves_from: after a stop signal, the first step at which its trainer can save together with the others.
        used: batches that this rank has used in the epoch `used_in`.
        batch_s: its time for a batch, or 0 if that is not known.
        plateau_rates: the last two epochs after which it has stepped `ReduceLROnPlateau`, with the learning rates.
    """

    generation: int
    pid: int
    host: str
    port: tuple[str, int] | None = None
    position: Position = START
    earlier: Position = START
    in_step: bool = True
    in_exchange: bool = False
    has_weights: bool = False
    holds_results: bool = False
    operations: dict[str, int] = field(default_factory=dict)
    ended: bool = False
    all_begun: SequenceNumbers | None = None
    waits_in: Wait | None = None
    wants: Position | None = None
    met: Position = START
    needs: Position | None = None
    needs_at_once: bool = False
    saves_from: int = 0
    used: int = 0
    used_in: Position = START
    batch_s: float = 0.0
    plateau_rates: Sequence[tuple[int, tuple[float, ...]]] = ()
