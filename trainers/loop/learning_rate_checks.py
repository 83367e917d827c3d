"""Warns of learning rates that differ between the workers of a loop, or that collapse early."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
from collections.abc import Sequence

from torch.optim import Optimizer

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import share_with_neighbors

_log = logging.getLogger("gosgd")
_COMPARISONS = 16
_COMPARED_POSITIONS = 32
"""Asynchronous workers skip positions, so each comparison covers several, of which two workers will share some."""
_COLLAPSED_FRACTION = 0.0101
"""Of the peak. Two tenfold decays count, whatever their rounding."""
_COLLAPSED_SHARE_OF_RUN = 0.05
"""A schedule with warm restarts passes through such low rates for a shorter time."""


def learning_rates(optimizers: Sequence[Optimizer]) -> list[float]:
    return [float(group.get("lr") or 0) for optimizer in optimizers for group in optimizer.param_groups]


class RateComparison:
    """Compares the learning rates of adjacent ranks at equal positions, without waiting for them."""

    def __init__(self, job: Job, optimizers: Sequence[Optimizer], total_steps: int) -> None:
        self._job, self._optimizers, self._total_steps = job, optimizers, total_steps
        self._interval = math.ceil(total_steps / _COMPARISONS)
        self._window_end = 0
        self._rates: dict[str, list[float]] = {}  # by position, as in JSON
        self._has_warned = False
        self._thread: threading.Thread | None = None

    def end_iteration(self, position: int) -> None:
        if position >= self._window_end:
            self._publish()
            self._window_end = min(self._total_steps, (position // self._interval + 1) * self._interval)
        if position >= self._window_end - _COMPARED_POSITIONS:
            self._rates[str(position)] = learning_rates(self._optimizers)

    def close(self) -> None:
        self._join()
        self._publish()
        self._join()

    def _join(self) -> None:
        if self._thread is not None:
            self._thread.join(timeout=2.0)

    def _publish(self) -> None:
        rates, self._rates = self._rates, {}
        if not rates or self._has_warned:
            return
        if self._job.hosts is None:
            self._compare(self._window_end, rates)
        elif self._thread is None or not self._thread.is_alive():  # the store's host may be slow or gone
            self._thread = threading.Thread(target=self._compare, args=(self._window_end, rates), daemon=True)
            self._thread.start()

    def _compare(self, window_end: int, rates: dict[str, list[float]]) -> None:
        with contextlib.suppress(RuntimeError, OSError):
            for rank, theirs in share_with_neighbors(self._job, f"rates-{window_end}", rates).items():
                for position in sorted(rates.keys() & theirs.keys(), key=int):
                    for own, other in zip(rates[position], theirs[position], strict=False):
                        if not self._has_warned and not math.isclose(own, other, rel_tol=1e-6):
                            self._warn(position, {self._job.rank: own, rank: other})

    def _warn(self, position: str, rate_by_rank: dict[int, float]) -> None:
        self._has_warned = True
        if self._job.directory.claim("different-learning-rates"):
            _log.warning(
                "the workers' learning rates differ at step %s (%s), so a scheduler is stepped by only some of them, as"
                " in `evaluate` or under `is_main`, or counts their own steps; attach it as schedulers= or"
                " epoch_schedulers=, or compute the rate from worker.step",
                position,
                ", ".join(f"{rate:.4g} on worker {rank}" for rank, rate in sorted(rate_by_rank.items())),
            )


class CollapseWatch:
    """Notices a schedule that counts epochs but is advanced in every step, and so ends in the first half of the run."""

    def __init__(self, total_steps: int) -> None:
        self._total_steps = total_steps
        self._peak = 0.0
        self._low_since: int | None = None
        self.is_active = True

    def observe(self, position: int, rate: float) -> None:
        self._peak = max(self._peak, rate)
        if rate >= _COLLAPSED_FRACTION * self._peak:
            self._low_since = None
            self.is_active = 2 * (position + 1) < self._total_steps
            return
        if self._low_since is None:
            self._low_since = position
        has_ended = rate < 1e-12 * self._peak  # a cosine schedule rises again after its end
        if has_ended or position - self._low_since >= max(3, _COLLAPSED_SHARE_OF_RUN * self._total_steps):
            self.is_active = False
            _log.warning(
                "the learning rate has fallen from %.3g to %.3g by step %d of %d, because schedulers= advance in every"
                " step; attach a scheduler that counts epochs as epoch_schedulers=",
                *(self._peak, rate, position, self._total_steps),
            )
