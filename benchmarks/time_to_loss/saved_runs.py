"""Runs each trial once, keeps its outcome in a file, and decides which trials may run side by side."""

from __future__ import annotations

import dataclasses
import json
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.common import report
from benchmarks.time_to_loss.processes import Runners
from benchmarks.time_to_loss.trial import LINK_STEPS, SCENARIOS, WORKERS, Outcome, Task, Trial
from gosgd.configs.support.errors import UserError

_SHARED_LOAD = 0.65
"""Padded trials run side by side up to this sum of their loads; 1 is the load of equal workers that never wait."""
_UNPADDED_AT_ONCE = 2


class NotMeasuredError(Exception):
    """A trial is needed that has no saved outcome and must not run now."""


def relative_step_time(trial: Trial) -> float:
    """Estimate the time of a synchronous engine's step with its communication, in padded steps of a fast worker."""
    scenario = SCENARIOS[trial.scenario]
    # A ring sends 2 (M - 1) / M copies of the weights from each worker to the next one.
    all_reduce = LINK_STEPS * 2 * (WORKERS - 1) / WORKERS if scenario.hosts > 1 else 0.2
    period: int = trial.options.get("period", 1)
    return max(scenario.slowness) + all_reduce / period


def _load(trial: Trial) -> float:
    return 1.0 if trial.engine == "gosgd" else 1 / relative_step_time(trial)


class SavedRuns:
    """The outcomes of trials. Several threads may ask for them.

    Args:
        path: file with one line for each finished run; None keeps the outcomes only in memory.

    Attributes:
        outcomes: by `Trial.to_json`.
        runs_unpadded, runs_padded: whether missing trials of this kind are run.

    Raises:
        UserError: the file has other contents.
    """

    def __init__(self, path: Path | None) -> None:
        self.outcomes = {} if path is None or not path.exists() else _read(path)
        self.runners = Runners()
        self.runs_unpadded = False
        self.runs_padded = False
        self._path = path
        self._changed = threading.Condition()
        self._running: list[Trial] = []
        self._locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)

    def outcome(self, trial: Trial) -> Outcome:
        """Return the saved outcome of a trial, or run it.

        Raises:
            NotMeasuredError: it has no outcome, and trials of its kind are not run.
        """
        key = trial.to_json()
        with self._changed:
            lock = self._locks[key]
        with lock:
            if key in self.outcomes:
                return self.outcomes[key]
            if not (self.runs_padded if trial.step_ms else self.runs_unpadded):
                raise NotMeasuredError(str(trial))
            with self._admitted(trial):
                began = time.monotonic()
                outcome = self.runners.run(trial)
            self._save(key, outcome)
        figures = f"loss {outcome.loss:.3f}"
        if trial.step_ms:
            figures += f" after {outcome.curve[-1].seconds:.1f} s, {outcome.overruns:.0%} overruns"
        if outcome.rho is not None:
            figures += f", rho {outcome.rho:.2f}"
        report.progress(f"{trial}: {figures} ({time.monotonic() - began:.0f} s)")
        return outcome

    def final_losses(self, task: Task) -> dict[str, float]:
        """Return the final loss of every run of a task, including those of the tuning."""
        trials = [(Trial.from_json(key), outcome) for key, outcome in self.outcomes.items()]
        return {str(trial): outcome.loss for trial, outcome in trials if trial.task == task}

    def _save(self, key: str, outcome: Outcome) -> None:
        with self._changed:
            self.outcomes[key] = outcome
            if self._path is not None:
                with self._path.open("a") as file:
                    print(json.dumps({"trial": json.loads(key), "outcome": dataclasses.asdict(outcome)}), file=file)

    @contextmanager
    def _admitted(self, trial: Trial) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: _fit_together([*self._running, trial]))
            self._running.append(trial)
        try:
            yield
        finally:
            with self._changed:
                self._running.remove(trial)
                self._changed.notify_all()


def _fit_together(trials: list[Trial]) -> bool:
    if len(trials) == 1:
        return True
    if all(trial.step_ms for trial in trials):
        return sum(map(_load, trials)) <= _SHARED_LOAD
    return not any(trial.step_ms for trial in trials) and len(trials) <= _UNPADDED_AT_ONCE


def _read(path: Path) -> dict[str, Outcome]:
    try:
        runs = [json.loads(line) for line in path.read_text().splitlines()]
        return {
            Trial.from_json(json.dumps(run["trial"])).to_json(): Outcome.from_fields(run["outcome"]) for run in runs
        }
    except (ValueError, KeyError, TypeError):
        raise UserError(f"got {path} for --results, expected runs that this benchmark wrote; name a new file") from None
