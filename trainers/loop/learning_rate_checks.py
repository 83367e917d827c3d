"""Stops a loop whose learning rates differ between the workers, or collapse early."""

import contextlib
import math
import threading
from collections.abc import Sequence

from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LRScheduler, MultiStepLR, PolynomialLR

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import share_with_neighbors
from gosgd.trainers.loop.own_schedulers import with_inner_schedulers
from gosgd.utils.checks import Checks

_COMPARED_POSITIONS = 32
"""Asynchronous workers skip positions, so each comparison covers several, of which two workers will share some."""
_NEGLIGIBLE_RATE = 1e-8
"""As a fraction of the peak. If an update at the peak is as large as a weight, such an update is lost in float32."""
_COLLAPSED_SHARE_OF_RUN = 0.05
"""A schedule with warm restarts passes through such low rates for a shorter time."""
_MIN_STEPS_PER_EPOCH = 10
_FIX = (
    "because schedulers= advance in every step; attach a scheduler that counts epochs as epoch_schedulers=, and give"
    " one that counts steps the length worker.total_steps"
)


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


def check_epoch_schedulers(schedulers: Sequence[LRScheduler], epochs: float | None, steps: int, checks: Checks) -> None:
    """Stop the job if a scheduler that advances in every step has been given the job's length in epochs."""
    if epochs is None or steps < _MIN_STEPS_PER_EPOCH * epochs or steps == epochs**2:  # that would be one epoch too
        return
    for scheduler in (inner for one in schedulers for inner in with_inner_schedulers(one)):
        if _spans(scheduler, epochs):
            checks.fail(
                "collapsed_learning_rate",
                f"{type(scheduler).__name__} is laid out for the job's {epochs:g} epochs, but would end after as many"
                f" of its {steps} steps, {_FIX}",
            )


def _spans(scheduler: LRScheduler, epochs: float) -> bool:
    if isinstance(scheduler, MultiStepLR):
        return len(scheduler.milestones) > 1 and epochs / 2 <= max(scheduler.milestones) < epochs
    if isinstance(scheduler, PolynomialLR):
        return scheduler.total_iters == epochs
    return isinstance(scheduler, CosineAnnealingLR) and scheduler.T_max == epochs


class CollapseWatch:
    """Notices learning rates that stay too small to change a weight, from the first quarter of the run on."""

    def __init__(self, optimizers: Sequence[Optimizer], total_steps: int, checks: Checks) -> None:
        self._optimizers, self._total_steps, self._checks = optimizers, total_steps, checks
        self._peak = 0.0
        self._low_steps = 0
        self.observe(0)

    def observe(self, position: int) -> None:
        """Call this for every position in turn."""
        if not self._optimizers:
            return
        rate = max(learning_rates(self._optimizers))
        self._peak = max(self._peak, rate)
        self._low_steps = self._low_steps + 1 if rate < _NEGLIGIBLE_RATE * self._peak else 0
        if self._low_steps > max(3, _COLLAPSED_SHARE_OF_RUN * self._total_steps):
            self._optimizers = []
            self._checks.fail(
                "collapsed_learning_rate",
                f"the learning rate has fallen from {self._peak:.3g} to {rate:.3g} by step {position} of"
                f" {self._total_steps}, {_FIX}",
            )
        elif not self._low_steps and 4 * position >= self._total_steps:
            self._optimizers = []
