"""The status that each process of a script publishes to the other ranks."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from gosgd.launch.diagnosis.waits import SequenceNumbers, Wait

END = 2**62
"""In a `Position`, the value that marks the end of an epoch or of a training phase."""


class Position(NamedTuple):
    """A point in the script's execution that has the same name on all ranks. Later positions compare greater.

    A script may train several times. `training` counts these training phases from 1, and is 0 before the first.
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
    """The published state of one process.

    Attributes:
        generation: the restart count, which is the number of earlier processes with this rank.
        host: the ID of its host's job directory.
        port: the address that other hosts connect to in order to test whether the process is alive.
        earlier: the farthest position that an earlier process of this rank has reached.
        in_step: whether the other ranks wait for it. After a restart, this is False until it has caught up.
        in_exchange: whether it is a member of the weight exchange, which waits for all members when it ends.
        has_weights: whether its weights count towards the consensus.
        holds_results: whether it has cached results of collectives that are not on the board yet.
        operations: how many of the script's collectives it has started on each `Team`, by the team's name.
        all_begun: once its script has finished normally, the counts of all operations it started; see `WaitTracker`.
        waits_in: the operation that it was waiting in when it published this status.
        wants: the position whose consensus it is waiting for or, with `balanced_sync`, at which it asks to rejoin.
        met: the last position at which it received the consensus or, with `balanced_sync`, began a step as a member.
        needs: with `balanced_sync`, the position for which it requests the training state from the members.
        needs_at_once: whether the members should send that state even if they are not waiting for this process.
        saves_from: after a stop signal, the first step at which its trainer can save together with the other ranks.
        used: the number of batches that this rank has consumed in the epoch `used_in`.
        batch_s: its time per batch, or 0 if unknown.
        plateau_rates: (epoch, learning rates) for the last two epochs after which it stepped `ReduceLROnPlateau`.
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
