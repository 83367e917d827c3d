"""Makes a trainer's step counter track the global step, so all ranks evaluate, save and stop at the same steps."""

import contextlib
import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.extras.run.call_places import KNOWN_LIBRARIES, stack
from gosgd.extras.run.local_steps.loader_pass import LoaderPass
from gosgd.extras.run.local_steps.loop_source import hook_obstacle
from gosgd.extras.run.local_steps.loops import EpochStart, Loop
from gosgd.extras.run.local_steps.step_mode import Obstacle
from gosgd.extras.run.local_steps.trainings import Trainings


class TrainerSteps(Loop):
    """Controls the step counter of a Lightning or transformers Trainer during one epoch.

    An *event* is a step after which the trainer evaluates, saves or stops. The counter never skips an event.

    Args:
        first: the trainer's step counter at the start of the epoch.
        steps: number of steps that each rank would take from there to the end of the epoch under DDP.

    Attributes:
        shown: the value of the trainer's step counter.
        reached: the global step (the mean over all workers), which may be past the next event.
        end: the value of the counter at the end of the epoch.
    """

    def __init__(self, trainings: Trainings, epoch: int, first: int, steps: float) -> None:
        self._trainings = trainings
        self._process = trainings.process
        self._epoch = epoch
        self.shown = first
        self.reached = first
        self.end = first + steps
        self._has_ended = False

    def epoch(self) -> int:
        return self._epoch

    def begin_epoch(self, frame: FrameType, loader_pass: LoaderPass | None, previous: int) -> EpochStart:
        return EpochStart(self._epoch, loader_pass, self.obstacle())

    def next_epoch(self, loader_pass: LoaderPass | None, previous: int) -> int:
        return self._epoch

    def next_step(self) -> int:
        """Return the `Position.step` of this iteration. It is odd, as even values mark evaluations and checkpoints."""
        return 2 * self.shown + 1

    @abstractmethod
    def obstacle(self) -> Obstacle | None:
        """Return the reason why this trainer cannot use load balancing, or None."""

    def logs(self, frame: FrameType) -> bool:
        """Return whether the call at `frame` comes from the trainer's own loop, with no user code in between."""
        for one in stack(frame):
            if one.f_code.co_name == "run_epoch" and one.f_globals["__name__"].startswith("gosgd."):
                return True
            if not one.f_globals.get("__name__", "").startswith(KNOWN_LIBRARIES):
                break
        return False

    @abstractmethod
    def next_event(self, after: int) -> float:
        """Return the first step after `after` at which the trainer evaluates, saves or stops, ignoring epoch ends."""

    @contextlib.contextmanager
    def driving(self, model: nn.Module) -> Iterator[None]:
        """Register this trainer as the active loop for the block, and load the averaged weights when the block ends.

        Args:
            model: the model as the trainer calls it. With one rank it has no DDP wrapper, but workers may still join.
        """
        trainings = self._trainings
        trainings.drive(self)
        model = uncompiled(model)
        if not isinstance(model, DistributedDataParallel) and trainings.ranks.size == 1:
            trainings.models.train_without_ddp(model)
        self._limit_schedulers()
        try:
            yield
            self.meet(ends_epoch=True)
        finally:
            trainings.drive(None)

    @property
    def may_differ(self) -> bool:
        """Whether the ranks may take different numbers of steps in this epoch."""
        training, obstacle = self._trainings.with_ddp, self.obstacle()
        if training is not None and training.mode.is_chosen:
            return training.mode.by_speed
        return self._trainings.choices.steps != "equal" and not (obstacle and obstacle.is_certain)

    @property
    def by_speed(self) -> bool:
        """Whether load balancing is on in this epoch, so that the trainer's counter tracks the global step."""
        training = self._trainings.with_ddp
        return training is not None and training.mode.by_speed and training.current is not None

    @property
    def is_behind(self) -> bool:
        """Whether the global step has reached the trainer's next evaluation, checkpoint or end of epoch."""
        return self.by_speed and self.shown < self.reached >= min(self.next_event(self.shown), self.end)

    def read_job(self, is_last: bool) -> None:
        """Update `reached` after an optimizer step. `is_last` means that this rank has no batches left in the epoch."""
        training = self._trainings.with_ddp
        assert training is not None
        training.mode.note_unequal_steps()
        self.reached = max(self.shown, int(self.end) - (0 if is_last else max(training.division.steps_left() or 0, 1)))

    def advance(self, every: int = 0) -> bool:
        """Move the trainer's counter towards the global step, at most to the next event. Return whether it moved.

        Args:
            every: the logging interval. If the counter would skip multiples of it, it stops at the last such multiple.
        """
        before = self.shown
        self.shown = int(min(self.reached, self.next_event(before)))
        is_event = self.shown in (self.end, self.next_event(before))
        if every and not is_event and self.shown // every > before // every:
            self.shown -= self.shown % every
        self._limit_schedulers()
        return self.shown > before

    def _limit_schedulers(self) -> None:
        self.fewest_steps_left = int(max(0, self.end - self.next_event(self.shown))) if math.isfinite(self.end) else 0

    def meet(self, ends_epoch: bool) -> None:
        """Wait for the other ranks at the trainer's current step, then load the averaged weights."""
        if self._has_ended or self._trainings.with_ddp is None:
            return
        self._has_ended = ends_epoch
        steps_left = int(self.end - self.shown) if math.isfinite(self.end) else 0
        self._trainings.meet(None if ends_epoch else 2 * self.shown, steps_left)


def uncompiled(model: nn.Module) -> nn.Module:
    """Return the original module inside a wrapper from `torch.compile` or Accelerate's regional compilation."""
    original: nn.Module = getattr(model, "_orig_mod", model)
    return original


def next_multiple(after: int, intervals: Iterable[int]) -> float:
    """Return the smallest multiple of any positive interval that exceeds `after`, or infinity if there is none."""
    return min(((after // every + 1) * every for every in intervals if every > 0), default=math.inf)


def obstacle_in_hooks(hooks: Iterable[Callable[..., Any]], counters: set[str], library: str) -> Obstacle | None:
    """Return the first reason to disable load balancing in per-step hooks, skipping those that `library` defines."""
    foreign = (hook for hook in hooks if library not in (getattr(hook, "__module__", "") or "").partition(".")[0])
    return next(filter(None, (hook_obstacle(hook, counters) for hook in foreign)), None)
