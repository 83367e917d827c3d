"""Lets the step counter of a trainer follow the job, so that all ranks evaluate, save and stop at the same steps."""

from __future__ import annotations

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
    """The steps of a trainer in one epoch.

    An *event* is a step after which the trainer evaluates, saves or ends. The counter stops at each one.

    Args:
        first: the trainer's counter at the start.
        steps: that every rank would make from there to the end of the epoch with DDP.

    Attributes:
        shown: the trainer's counter.
        reached: the step of the job, which may be beyond the next event.
        end: the counter at the end of the epoch.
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
        """Return the number of the epoch."""
        return self._epoch

    def begin_epoch(self, frame: FrameType, loader_pass: LoaderPass | None, previous: int) -> EpochStart:
        return EpochStart(self._epoch, loader_pass, self.obstacle())

    def next_epoch(self, loader_pass: LoaderPass | None, previous: int) -> int:
        return self._epoch

    def next_step(self) -> int:
        """Return the `Position.step` of an iteration. Even numbers are those of the events."""
        return 2 * self.shown + 1

    @abstractmethod
    def obstacle(self) -> Obstacle | None:
        """Return why the trainer needs equal steps."""

    def logs(self, frame: FrameType) -> bool:
        """Return whether no code of the user lies between the trainer's loop and a frame."""
        for one in stack(frame):
            if one.f_code.co_name == "run_epoch" and one.f_globals["__name__"].startswith("gosgd."):
                return True
            if not one.f_globals.get("__name__", "").startswith(KNOWN_LIBRARIES):
                break
        return False

    @abstractmethod
    def next_event(self, after: int) -> float:
        """Return the first event after a step, without regard to the end of the epoch."""

    @contextlib.contextmanager
    def driving(self, model: nn.Module) -> Iterator[None]:
        """Tell the training about this trainer in a block. At its end the model has the consensus.

        Args:
            model: as the trainer calls it. With one rank it is not in DDP, but workers may still join.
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
        """Whether the ranks may make different numbers of steps in this epoch."""
        training, obstacle = self._trainings.with_ddp, self.obstacle()
        if training is not None and training.mode.is_chosen:
            return training.mode.by_speed
        return self._trainings.choices.steps != "equal" and not (obstacle and obstacle.is_certain)

    @property
    def by_speed(self) -> bool:
        """Whether the counter follows the job."""
        training = self._trainings.with_ddp
        return training is not None and training.mode.by_speed and training.current is not None

    @property
    def is_behind(self) -> bool:
        """Whether the job has passed the trainer's next evaluation, checkpoint or end."""
        return self.by_speed and self.shown < self.reached >= min(self.next_event(self.shown), self.end)

    def read_job(self, is_last: bool) -> None:
        """Find the step of the job after an update of this rank.

        Args:
            is_last: whether this rank has no further batch in this epoch.
        """
        training = self._trainings.with_ddp
        assert training is not None
        training.mode.note_unequal_steps()
        self.reached = max(self.shown, int(self.end) - (0 if is_last else max(training.division.steps_left() or 0, 1)))

    def advance(self, every: int = 0) -> bool:
        """Advance the trainer's counter towards the job's step, at most to the next event; return whether it moved.

        Args:
            every: an interval of logs. If the job has passed a multiple of it, the counter stops at the last one.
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
        """Wait for the other ranks at the trainer's current step, and give the model their consensus."""
        if self._has_ended or self._trainings.with_ddp is None:
            return
        self._has_ended = ends_epoch
        steps_left = int(self.end - self.shown) if math.isfinite(self.end) else 0
        self._trainings.meet(None if ends_epoch else 2 * self.shown, steps_left)


def uncompiled(model: nn.Module) -> nn.Module:
    """Return the module that `torch.compile` or Accelerate's regional compilation has got."""
    original: nn.Module = getattr(model, "_orig_mod", model)
    return original


def next_multiple(after: int, intervals: Iterable[int]) -> float:
    """Return the first multiple of any positive interval after a number, or infinity."""
    return min(((after // every + 1) * every for every in intervals if every > 0), default=math.inf)


def obstacle_in_hooks(hooks: Iterable[Callable[..., Any]], counters: set[str], library: str) -> Obstacle | None:
    """Return the first obstacle in the hooks of a step that are not a part of the trainer's own library."""
    foreign = (hook for hook in hooks if library not in (getattr(hook, "__module__", "") or "").partition(".")[0])
    return next(filter(None, (hook_obstacle(hook, counters) for hook in foreign)), None)
