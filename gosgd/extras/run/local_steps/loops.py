"""The loop of a script, as far as a training has to know it: its epochs, its steps, and where it uses the model."""

from __future__ import annotations

import pickle
from abc import ABC, abstractmethod
from collections.abc import Callable
from types import FrameType
from typing import NamedTuple

from gosgd.extras.run.call_places import RoutineUses, place_of
from gosgd.extras.run.local_steps import loop_source
from gosgd.extras.run.local_steps.loader_pass import LoaderPass
from gosgd.extras.run.local_steps.step_mode import Obstacle, StepMode
from gosgd.extras.run.ranks.ranks import RESTART_S, Ranks
from gosgd.extras.run.ranks.status import END, Position

OBSERVED_UPDATES = 2
"""Updates before the mode is chosen. The second one shows whether the learning rate is set by hand."""
NO_LOADER = Obstacle(
    "the batches of the loop do not come straight from torch's own DataLoader in the thread that trains",
    "",
    is_certain=True,
)


class EpochStart(NamedTuple):
    """What is known about an epoch at its first backward pass.

    Attributes:
        loader_pass: that makes the epoch. Without one, the whole training is a single epoch.
        obstacle: why the loop needs equal steps.
    """

    number: int
    loader_pass: LoaderPass | None
    obstacle: Obstacle | None


class Loop(ABC):
    """A training loop. The defaults are those for a trainer, which tells when it needs the consensus.

    Attributes:
        shown: the loop's own counter of steps, if it is known.
        fewest_steps_left: steps before the end of the epoch at which it next evaluates, saves or ends.
        saves_at_stop: whether it writes a checkpoint of its own after a stop signal.
    """

    saves_at_stop = False
    shown = 0
    fewest_steps_left = 0
    is_trainer = True

    @abstractmethod
    def begin_epoch(self, frame: FrameType, loader_pass: LoaderPass | None, previous: int) -> EpochStart:
        """Return the epoch that a backward pass begins, after the one with the number `previous`."""

    @abstractmethod
    def next_epoch(self, loader_pass: LoaderPass | None, previous: int) -> int:
        """Return the number that `begin_epoch` would give."""

    @abstractmethod
    def next_step(self) -> int:
        """Count a backward pass, and return its `Position.step`."""

    def has_left(self, current: LoaderPass, newest: LoaderPass | None = None) -> bool:
        """Return whether the loop has left the pass of its epoch before the end, perhaps for a newer one."""
        return False

    def ends_after_update(self, frame: FrameType) -> bool:
        """Return whether the last update of a loop without epochs has been made."""
        return False

    def pauses_at(self, frame: FrameType, updates: int) -> bool:
        """Return whether a use of the model is an evaluation or a checkpoint, and no part of every step."""
        return False

    def is_new_operation(self, frame: FrameType) -> bool:
        """Return whether the loop has not called a collective operation from this place before."""
        return False

    def logs(self, frame: FrameType) -> bool:
        """Return whether a trainer's own code gathers a number in a frame, of which it needs only the mean."""
        return False

    @property
    def communicates(self) -> bool:
        """Whether the steps are known to contain collective operations."""
        return False


class OwnLoop(Loop):
    """A loop that the author of the script has written. Its structure is read from its calls and its source.

    Args:
        training: its number.
        checkpoint: the position at which the checkpoint was written that this restarted script has loaded.
    """

    is_trainer = False

    def __init__(self, ranks: Ranks, mode: StepMode, training: int, checkpoint: Position | None) -> None:
        self._ranks = ranks
        self._mode = mode
        self._training = training
        self._checkpoint = checkpoint
        self._has_epochs: bool | None = None
        self._ends_with_loader = False
        self._step = 0
        self._is_last: Callable[[], bool] | None = None
        self._uses = RoutineUses(OBSERVED_UPDATES)
        self._operations: set[int] = set()

    def begin_epoch(self, frame: FrameType, loader_pass: LoaderPass | None, previous: int) -> EpochStart:
        obstacle: Obstacle | None = NO_LOADER
        if loader_pass is not None:
            found = loop_source.find_loop(loader_pass.callers, frame)
            loader_pass.callers = []
            self._ends_with_loader = not isinstance(found, Obstacle)
            if isinstance(found, Obstacle):
                obstacle = found
            else:
                obstacle = None if self._mode.is_chosen else loop_source.loop_obstacle(found)
        if self._has_epochs is None:
            self._has_epochs = self._agree_on_epochs(loader_pass)
        number, saved = self.next_epoch(loader_pass, previous), self._checkpoint
        self._step = 0
        if saved is not None and previous < 0 and saved.step != END:
            has_skipped = loader_pass is not None and saved.epoch == number and loader_pass.handed_over > saved.step
            self._step = saved.step if has_skipped or not self._has_epochs else 0
        return EpochStart(number, loader_pass if self._has_epochs else None, obstacle)

    def _agree_on_epochs(self, loader_pass: LoaderPass | None) -> bool:
        """Return whether the loaders of all ranks end at the same step. Streams in an endless cycle need not."""
        ranks, board = self._ranks, self._ranks.board
        own = loader_pass is not None and self._ends_with_loader, None if loader_pass is None else loader_pass.length
        board.put(f"loader-{self._training}-{ranks.visible_rank}", pickle.dumps(own))
        found = []
        for rank in range(ranks.size):
            name = f"loader-{self._training}-{rank}"
            ranks.wait(lambda: board.has(name) or not ranks.is_awaited(rank, ranks.status(rank), RESTART_S))  # noqa: B023
            found.append(pickle.loads(board.get(name) or pickle.dumps(own)))
        lengths = {length for _, length in found}
        return all(ends for ends, _ in found) or (len(lengths) == 1 and None not in lengths)

    def next_epoch(self, loader_pass: LoaderPass | None, previous: int) -> int:
        given = (loader_pass.epoch() if loader_pass is not None and self._has_epochs else None) or 0
        if previous < 0 and self._checkpoint is not None and not given:  # it does not tell where it continues
            return self._checkpoint.epoch + (self._checkpoint.step == END)
        return max(given, previous + 1)

    def next_step(self) -> int:
        self._step += 1
        return self._step

    def has_left(self, current: LoaderPass, newest: LoaderPass | None = None) -> bool:
        is_replaced = newest is not None and newest.sampler is current.sampler
        return self._ends_with_loader and (current.is_abandoned or is_replaced)

    def ends_after_update(self, frame: FrameType) -> bool:
        if self._has_epochs:
            return False
        self._is_last = self._is_last or loop_source.last_iteration(frame) or (lambda: False)
        return self._is_last()

    def pauses_at(self, frame: FrameType, updates: int) -> bool:
        return not self._uses.is_routine(frame, updates or self._step)

    def is_new_operation(self, frame: FrameType) -> bool:
        known = len(self._operations)
        self._operations.add(place_of(frame))
        return len(self._operations) > known

    @property
    def communicates(self) -> bool:
        return bool(self._operations)
