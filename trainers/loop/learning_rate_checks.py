"""Stops a loop whose learning rates differ between the workers, or collapse early."""

import contextlib
import math
import threading
from collections.abc import Sequence

from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, CyclicLR, LRScheduler

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import share_with_neighbors
from gosgd.trainers.loop.own_schedulers import with_inner_schedulers
from gosgd.utils.checks import Checks

_COMPARED_POSITIONS = 32
"""Asynchronous workers skip positions, so each comparison covers several, of which two workers will share some."""
_COLLAPSES = (0.0101, 0.1), (0.000101, 0.5)
"""Fractions of the peak, each with the part of the run in which a schedule should not fall to it."""
_COLLAPSED_SHARE_OF_RUN = 0.05
"""A schedule with warm restarts passes through such low rates for a shorter time."""


def learning_rates(optimizers: Sequence[Optimizer]) -> list[float]:
    return [float(group.get("lr") or 0) for optimizer in optimizers for group in optimizer.param_groups]


class RateComparison:
    """Compares the learning rates of adjacent ranks at equal positions, without waiting for them.

    Args:
        attempt: tells this training from an earlier one that all workers have rolled back.
    """

    def __init__(self, job: Job, optimizers: Sequence[Optimizer], total_steps: int, attempt: int) -> None:
        self._job, self._optimizers, self._total_steps, self._attempt = job, optimizers, total_steps, attempt
        self._interval = math.ceil(math.sqrt(total_steps))  # few steps are lost, and few values are stored
        self._window_end = 0
        self._rates: dict[str, list[float]] = {}  # by position, as in JSON
        self._difference: str | None = None
        self._has_failed = False
        self._thread: threading.Thread | None = None

    def end_iteration(self, position: int) -> None:
        if position >= self._window_end:
            self._publish()
            self._window_end = min(self._total_steps, (position // self._interval + 1) * self._interval)
        if position >= self._window_end - _COMPARED_POSITIONS:
            self._rates[str(position)] = learning_rates(self._optimizers)
        self._report()

    def close(self) -> None:
        self._join()
        self._publish()
        self._join()
        self._report()

    def _join(self) -> None:
        if self._thread is not None:
            self._thread.join(timeout=2.0)

    def _publish(self) -> None:
        rates, self._rates = self._rates, {}
        if not rates or self._difference:
            return
        if self._job.hosts is None:
            self._compare(self._window_end, rates)
        elif self._thread is None or not self._thread.is_alive():  # the store's host may be slow or gone
            self._thread = threading.Thread(target=self._compare, args=(self._window_end, rates), daemon=True)
            self._thread.start()

    def _compare(self, window_end: int, rates: dict[str, list[float]]) -> None:
        with contextlib.suppress(RuntimeError, OSError):
            for rank, theirs in share_with_neighbors(self._job, f"rates-{self._attempt}-{window_end}", rates).items():
                for position in sorted(rates.keys() & theirs.keys(), key=int):
                    for own, other in zip(rates[position], theirs[position], strict=False):
                        if not math.isclose(own, other, rel_tol=1e-6):
                            rates_text = f"{own:.4g} on worker {self._job.rank} and {other:.4g} on worker {rank}"
                            self._difference = f"{rates_text} at step {position}"
                            return

    def _report(self) -> None:
        if self._difference is not None and not self._has_failed:
            self._has_failed = True
            self._job.checks.fail(
                "different_learning_rates",
                f"got the learning rates {self._difference}, expected the same; the schedule is stepped by only some"
                " workers, as in `evaluate` or under `is_main`, or counts each worker's own steps; attach the scheduler"
                " as schedulers= or epoch_schedulers=, or compute the rate from worker.step",
            )


class CollapseWatch:
    """Notices a schedule that counts epochs but is advanced in every step, and so ends in the first half of the run.

    Args:
        schedulers: those that advance in every step.
    """

    def __init__(self, schedulers: Sequence[LRScheduler], total_steps: int, checks: Checks) -> None:
        self._optimizers = [one.optimizer for one in schedulers if not isinstance(one, CyclicLR)]
        self._is_cosine = any(
            isinstance(inner, CosineAnnealingLR) for one in schedulers for inner in with_inner_schedulers(one)
        )
        self._total_steps, self._checks = total_steps, checks
        self._peak = self._rate = 0.0
        self._low_steps = 0
        self.observe(0)

    def observe(self, position: int) -> None:
        """Call this for every position in turn."""
        if not self._optimizers:
            return
        previous, rate = self._rate, max(learning_rates(self._optimizers))
        self._peak, self._rate = max(self._peak, rate), rate
        began = (position - self._low_steps + 1) / self._total_steps
        is_low = any(rate < fraction * self._peak and began < part for fraction, part in _COLLAPSES)
        decays_slowly = rate < previous and 2 * rate * position >= self._peak  # as 1 / t does, whose sum has no limit
        self._low_steps = self._low_steps + 1 if is_low and not decays_slowly else 0
        # A cosine schedule rises again after its end. A few such cycles are a schedule in their own right.
        has_ended = self._is_cosine and rate < 1e-12 * self._peak and 4 * position < self._total_steps
        if has_ended or self._low_steps > max(3, _COLLAPSED_SHARE_OF_RUN * self._total_steps):
            self._optimizers = []
            self._checks.fail(
                "collapsed_learning_rate",
                f"the learning rate has fallen from {self._peak:.3g} to {rate:.3g} by step {position} of"
                f" {self._total_steps}, because schedulers= advance in every step; attach a scheduler that counts"
                " epochs as epoch_schedulers=, and give one that counts steps the length worker.total_steps",
            )
        elif not self._low_steps and 2 * position >= self._total_steps:
            self._optimizers = []
