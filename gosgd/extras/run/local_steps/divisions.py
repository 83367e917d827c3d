"""The two policies for distributing an epoch's batches among the ranks: an even split, and work stealing."""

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
    """Every rank trains on the batches of its own sampler, as with DDP. Also the base class of `StepsBySpeed`."""

    def hand_over(self, loader_pass: LoaderPass) -> None:
        """Publish this rank's progress after the loop has received a batch. Only load balancing needs this."""

    def step_scheduler(self, scheduler: Any, step: Callable[[], Any], held_back: int) -> None:
        """Handle `scheduler.step()`: step once, or with load balancing until the scheduler reaches the global step.

        Args:
            held_back: number of steps at the end of the epoch that the scheduler must not take yet.
        """
        step()

    def remember_rates(self, optimizers: Iterable[Optimizer]) -> None:
        """Store the current learning rates, to detect later whether the script changes them manually."""

    def objects_to_rate(self, optimizer: Optimizer) -> bool:
        """Return whether the script has changed a learning rate manually, in a mode where that is unsafe."""
        return False

    def before_meeting(self, steps_left: int) -> None:
        """Advance the schedulers to where they would be with DDP, `steps_left` steps before the epoch ends."""

    def end(self) -> None:
        """Remove the epoch's records from the board, after all ranks have completed it."""

    @property
    def is_lockstep(self) -> bool:
        """Whether all ranks make the same calls in this epoch, so that a collective inside a step can block safely."""
        return True

    def is_over(self) -> bool:
        """Return whether the other ranks have completed the epoch, including this rank's batches."""
        return False

    def steps_left(self) -> int | None:
        """Return the number of global steps not yet started in this epoch, or None without load balancing."""
        return None

    def used_batches(self) -> int:
        """Return the number of batches per rank that a resumed job skips, or `END` for the whole epoch."""
        return END


class StepsBySpeed(EqualSteps):
    """Work stealing: a rank that runs out of batches takes other ranks' batches, and schedulers track the global step.

    Batches are stolen only while `mode.by_speed` is true, so this class is also used in the first steps, before the
    load-balancing decision.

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
        """Publish how many batches this rank has consumed, and its time per batch."""
        if loader_pass is not self._pass:
            return
        own, accumulation = self._ranks.own, self._mode.accumulation
        count = math.ceil(loader_pass.handed_over / self.shared.split)
        own.used = self._used_before + math.ceil(count / accumulation) * accumulation  # round up to a whole step
        if self._timed is None or count - self._timed[0] >= accumulation:  # trainers fetch micro-batches together
            now = time.monotonic()
            if self._timed is not None and own.has_weights:
                self._batch_times.append((now - self._timed[1]) / (count - self._timed[0]))
                own.batch_s = statistics.median_low(self._batch_times)  # the median ignores a one-off pause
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
