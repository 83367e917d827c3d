"""Describes a script's training loop to `DDPTraining`: its epochs, its steps, and where it evaluates or saves."""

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
"""Optimizer steps to observe before enabling load balancing. The second reveals manual learning-rate changes."""
NO_LOADER = Obstacle(
    "the batches of the loop do not come straight from torch's own DataLoader in the thread that trains",
    "",
    is_certain=True,
)


class EpochStart(NamedTuple):
    """What is known about an epoch at its first backward pass.

    Attributes:
        loader_pass: the iteration over the training loader. If None, the whole training run counts as one epoch.
        obstacle: the reason why this loop cannot use load balancing, if any.
    """

    number: int
    loader_pass: LoaderPass | None
    obstacle: Obstacle | None


class Loop(ABC):
    """Interface of a training loop. The defaults suit a trainer, which reports when it needs the averaged weights.

    Attributes:
        shown: the loop's own step counter, if known.
        fewest_steps_left: number of steps from the next evaluation, checkpoint or stop to the end of the epoch.
        saves_at_stop: whether the loop writes its own checkpoint during a graceful shutdown.
    """

    saves_at_stop = False
    shown = 0
    fewest_steps_left = 0
    is_trainer = True

    @abstractmethod
    def begin_epoch(self, frame: FrameType, loader_pass: LoaderPass | None, previous: int) -> EpochStart:
        """Describe the epoch that starts with this backward pass. `previous` is the number of the preceding epoch."""

    @abstractmethod
    def next_epoch(self, loader_pass: LoaderPass | None, previous: int) -> int:
        """Return the epoch number that `begin_epoch` would assign, without starting the epoch."""

    @abstractmethod
    def next_step(self) -> int:
        """Count a backward pass, and return its `Position.step`."""

    def has_left(self, current: LoaderPass, newest: LoaderPass | None = None) -> bool:
        """Return whether the loop has dropped the loader iteration `current` early, or replaced it with `newest`."""
        return False

    def ends_after_update(self, frame: FrameType) -> bool:
        """Return whether this optimizer step is the last one of a loop that has no epochs."""
        return False

    def pauses_at(self, frame: FrameType, updates: int) -> bool:
        """Return whether this model access is an occasional evaluation or checkpoint, not part of every step."""
        return False

    def is_new_operation(self, frame: FrameType) -> bool:
        """Return whether this is the first collective that the loop calls from this call site."""
        return False

    def logs(self, frame: FrameType) -> bool:
        """Return whether the collective at `frame` comes from the trainer's own code, which needs only the mean."""
        return False

    @property
    def communicates(self) -> bool:
        """Whether the steps are known to contain collective operations."""
        return False


class OwnLoop(Loop):
    """A custom training loop, whose structure is inferred from its calls and its source code.

    Args:
        training: the number of the training run.
        checkpoint: if the restarted script loaded its own checkpoint, the position at which that was saved.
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
        """Return whether all ranks finish their loaders at the same step. Cycled `IterableDataset`s may not."""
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
        if previous < 0 and self._checkpoint is not None and not given:  # `set_epoch` gave none, so use the saved epoch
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
