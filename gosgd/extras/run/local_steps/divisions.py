"""The ways to divide the work of an epoch among the ranks. A training asks the one of its current epoch."""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from torch.optim import Optimizer

from gosgd.extras.run.local_steps.loader_pass import LoaderPass
from gosgd.extras.run.local_steps.schedulers import RateWatch, TiedSchedulers
from gosgd.extras.run.local_steps.shared_epoch import SharedEpoch
from gosgd.extras.run.local_steps.step_mode import StepMode
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import END

_TIMED_BATCHES = 5


class EqualSteps:
    """Every rank uses the batches of its own sampler, as with DDP. Other ways override what they change."""

    def hand_over(self, loader_pass: LoaderPass) -> None:
        """Publish this rank's progress after the loop has got a batch. Equal steps need none."""

    def step_scheduler(self, scheduler: Any, step: Callable[[], Any], held_back: int) -> None:
        """Carry out the script's `scheduler.step()`: once with equal steps, and otherwise up to the job's step.

        Args:
            held_back: steps at the end of the epoch that the schedule must not reach yet.
        """
        step()

    def remember_rates(self, optimizers: Iterable[Optimizer]) -> None:
        """Store the current learning rates, to notice later whether the script changes them by hand."""

    def objects_to_rate(self, optimizer: Optimizer) -> bool:
        """Return whether the script has set a learning rate itself, and that would be wrong."""
        return False

    def before_meeting(self, steps_left: int) -> None:
        """Advance the schedulers to where they would be with DDP, `steps_left` steps before the epoch ends."""

    def end(self) -> None:
        """Remove the epoch's records from the board, after all ranks have completed it."""

    @property
    def is_lockstep(self) -> bool:
        """Whether all ranks make the same calls in this epoch, so that they can wait for each other in a step."""
        return True

    def is_over(self) -> bool:
        """Return whether the others have used all batches of the epoch, including those of this rank."""
        return False

    def steps_left(self) -> int | None:
        """Return the steps that the job has not begun in this epoch, or None if each rank counts its own."""
        return None

    def used_batches(self) -> int:
        """Return the batches of each share that a resumed job leaves out."""
        return END


class StepsBySpeed(EqualSteps):
    """A rank that has used its own batches takes those of others, and schedulers follow the steps of the job.

    No batch moves unless the mode is by speed. So this also serves for the steps in which the loop is observed.

    Args:
        own_batches: the length of this rank's loader.
    """

    def __init__(
        self, ranks: Ranks, mode: StepMode, loader_pass: LoaderPass, shared: SharedEpoch, own_batches: int
    ) -> None:
        self.shared = shared
        self._ranks = ranks
        self._mode = mode
        self._pass = loader_pass
        self._own_batches = own_batches if shared.split == 1 else shared.length
        self._used_before = ranks.own.used
        self._schedulers = TiedSchedulers()
        self._rates = RateWatch()
        self._batch_times = deque([ranks.own.batch_s] * 2 if ranks.own.batch_s else [], _TIMED_BATCHES)
        self._timed: tuple[int, float] | None = None
        loader_pass.follow(shared)
        self.hand_over(loader_pass)

    def hand_over(self, loader_pass: LoaderPass) -> None:
        """Tell the others how many batches this rank has used, and how fast."""
        if loader_pass is not self._pass:
            return
        own, accumulation = self._ranks.own, self._mode.accumulation
        count = math.ceil(loader_pass.handed_over / self.shared.split)
        own.used = self._used_before + math.ceil(count / accumulation) * accumulation  # a step will be completed
        if self._timed is None or count - self._timed[0] >= accumulation:  # trainers fetch a step at once
            now = time.monotonic()
            if self._timed is not None and own.has_weights:
                self._batch_times.append((now - self._timed[1]) / (count - self._timed[0]))
                own.batch_s = statistics.median_low(self._batch_times)  # a single pause says nothing about the speed
            self._timed = count, now
        self._ranks.announce()

    def step_scheduler(self, scheduler: Any, step: Callable[[], Any], held_back: int) -> None:
        left = self.steps_left()
        steps = None if left is None else self._own_steps() - max(left, held_back)
        self._schedulers.call(scheduler, step, self._pass.handed_over, steps)

    def remember_rates(self, optimizers: Iterable[Optimizer]) -> None:
        self._rates.remember(optimizers)

    def objects_to_rate(self, optimizer: Optimizer) -> bool:
        return self._rates.has_changed(optimizer)

    def before_meeting(self, steps_left: int) -> None:
        self._timed = None
        if self._mode.by_speed:
            self._schedulers.move_to(self._own_steps() - steps_left)

    def end(self) -> None:
        self.shared.remove_records()

    @property
    def is_lockstep(self) -> bool:
        return not self._mode.has_been_by_speed

    def is_over(self) -> bool:
        return self._mode.by_speed and self.shared.is_over()

    def _own_steps(self) -> int:
        return math.ceil(self._own_batches / self._mode.accumulation)

    def steps_left(self) -> int | None:
        if not self._mode.by_speed:
            return None
        used, accumulation = self.shared.progress(), self._mode.accumulation
        return (
            0
            if used == self.shared.length
            else math.ceil(self.shared.length / accumulation) - int(used // accumulation)
        )

    def used_batches(self) -> int:
        with self._ranks.group.alone():
            return int(self.shared.progress())
