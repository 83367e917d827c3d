"""Position of a trainer in its job, and the steps at which it evaluates, saves and ends."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from gosgd.gossip.methods import Exchange


class Tick(NamedTuple):
    """What a trainer does after a local step.

    Attributes:
        step: the step that the trainer shows. It is exactly the step at which the events are due.
        events: names of the intervals that end now.
        evaluates: whether this worker evaluates and saves the consensus for these events.
        is_last: whether the training ends. The worker that then holds the consensus handles the events.
    """

    step: int
    events: frozenset[str] = frozenset()
    evaluates: bool = False
    is_last: bool = False


class JobClock:
    """Turns the progress of a job into events of one worker. No call waits for another worker.

    When the job passes the end of an interval, every worker publishes its weights. One of them trains on until the
    others have done so, and gets the event then.

    Args:
        exchange: of this worker, after its start.
        length: steps of the training, or None if the trainer decides when to end.
        intervals: steps between the events of each name.
        follows_job: whether the steps are those of the job. Otherwise they are those of this worker.

    Attributes:
        reached: the present step, at which the learning rate should be.
        tick: the result of the last `advance`.
    """

    def __init__(self, exchange: Exchange, length: int | None, intervals: Mapping[str, int], follows_job: bool) -> None:
        self._exchange = exchange
        self._length = length
        self._intervals = {name: steps for name, steps in intervals.items() if steps > 0}
        self._follows_job = follows_job
        self._pending: dict[str, int] = {}
        self.reached = self._read()
        self.tick = Tick(self.reached, is_last=self._is_over())
        exchange.publish_regularly()  # for events that no interval foresees, and in case all workers die

    @property
    def is_complete(self) -> bool:
        """Whether all steps have been made."""
        return self.reached == self._length

    def advance(self, evaluated: int) -> Tick:
        """Return what is due. Call it after every local step.

        Args:
            evaluated: the newest step that any worker has evaluated. It may have died before this one came so far.
        """
        before = self.reached
        self.reached = max(before, self._read())
        passed = {
            name: self.reached - self.reached % steps
            for name, steps in self._intervals.items()
            if self.reached // steps > before // steps
        }
        overdue = bool(passed.keys() & self._pending.keys())  # a worker has published nothing for a whole interval
        self._pending |= passed
        if self._is_over():
            self.tick = Tick(self.reached, frozenset(self._pending if self.is_complete else ()), is_last=True)
        elif self._pending:
            if passed:
                self._exchange.publish()
            self.tick = self._next_event(overdue, evaluated)
        else:
            self.tick = Tick(self.reached)
        return self.tick

    def _read(self) -> int:
        step = self._exchange.job_step if self._follows_job else self._exchange.steps
        return step if self._length is None else min(step, self._length)

    def _is_over(self) -> bool:
        """Return whether all steps are made, or another worker has ended the training, as early stopping does."""
        return self.is_complete or (self._follows_job and self._exchange.view.is_ending())

    def _next_event(self, overdue: bool, evaluated: int) -> Tick:
        step = min(self._pending.values())
        evaluates = step > evaluated and self._exchange.evaluates()
        if evaluates and self._follows_job and not overdue and not self._exchange.all_published(step):
            return Tick(max(self.tick.step, step - 1))
        events = frozenset(name for name, due in self._pending.items() if due == step)
        for name in events:
            del self._pending[name]
        return Tick(step, events, evaluates)
