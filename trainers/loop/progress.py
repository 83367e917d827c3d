"""Where a training loop stands: its step, its epoch and its periodic events."""

import contextlib
from collections.abc import Iterator, Sequence
from numbers import Integral

from gosgd.trainers.config import Train
from gosgd.trainers.data.step_batches import StepBatches
from gosgd.utils.errors import UserError


class LoopProgress:
    """All of this follows from the position in the schedule, so workers agree on it whatever their speed.

    Args:
        batches: may grow until the first step. The first one defines the epoch.

    Attributes:
        in_schedule: converts a step of the job to the position that the loop sees, which `train.schedule_steps` scales.
        last_position: of the latest completed iteration, also across a resume; -1 before the first.
        uses_epochs: whether anything depends on the length of an epoch.
        uses_world_size: whether the loop has read it, from which `gosgd compare` estimates the time of one worker.
    """

    def __init__(self, train: Train, batches: Sequence[StepBatches]) -> None:
        self._train, self._batches = train, batches
        self.in_schedule = train.schedule_position
        self.step = 0
        self.last_position = -1
        self.is_in_iteration = False
        self._intervals: set[int] = set()
        self.uses_epochs = self.uses_world_size = self.uses_micro_batches = False

    @property
    def steps_per_epoch(self) -> float:
        self.uses_epochs = True
        if self._train.epoch_steps is not None:
            return self._train.epoch_steps
        if not self._batches:
            raise UserError(
                "got no data set to define an epoch, expected `batches = worker.batches(data)` before the first use of"
                " epochs or of their total_steps; or count in steps, with train.steps and schedulers="
            )
        if self._batches[0].steps_per_epoch is None:
            raise UserError(
                "got data without a length in the first worker.batches, expected one to define an epoch; add __len__,"
                " or count in steps, with train.steps and schedulers="
            )
        return self._batches[0].steps_per_epoch

    @property
    def total_steps(self) -> int:
        if self._train.epochs is not None and self.steps_per_epoch:
            return self._batches[0].steps_in(self._train.epochs)
        assert self._train.steps is not None
        return self._train.steps

    @property
    def schedule_steps(self) -> int:
        return self._train.schedule_steps or self.total_steps

    @contextlib.contextmanager
    def evaluating(self, step: int) -> Iterator[None]:
        """In simulated time, an evaluation may also run in the middle of an iteration."""
        saved = self.step, self.is_in_iteration
        self.step, self.is_in_iteration = step, False
        try:
            yield
        finally:
            self.step, self.is_in_iteration = saved

    def is_due(self, interval: int) -> bool:
        if not isinstance(interval, Integral) or interval < 1:
            raise UserError(f"worker.every: got {interval!r}, expected a whole number of steps, at least 1")
        if not self.is_in_iteration:
            raise UserError(
                "got worker.every() outside an iteration, expected it in the body of `for step in worker.steps():`;"
                " in evaluate, use worker.step"
            )
        self._intervals.add(interval)
        return self._passes_multiple(self.step, interval)

    def has_event_until(self, position: int) -> bool:
        """Return whether an `is_due` that the loop has called would be true in an iteration at `position`."""
        return any(self._passes_multiple(position, interval) for interval in self._intervals)

    def _passes_multiple(self, position: int, interval: int) -> bool:
        return bool(self.in_schedule(position) // interval > self.in_schedule(self.last_position) // interval)
