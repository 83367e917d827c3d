"""Runs each trial once, and keeps its outcome in a file."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.common import report
from benchmarks.common.run_file import Fields, RunFile
from benchmarks.time_to_loss import divided_batches, own_methods, simulated_ddp, streaming_diloco
from benchmarks.time_to_loss.trial import Outcome, Trial

_SIMULATIONS = {
    "gosgd": own_methods.simulate,
    "async_diloco": own_methods.simulate,
    "ddp": simulated_ddp.simulate_ddp,
    "powersgd": simulated_ddp.simulate_powersgd,
    "torchft": simulated_ddp.simulate_torchft,
    "diloco": streaming_diloco.simulate,
    "isoloco": streaming_diloco.simulate,
}
_TRAIN_LIKE_DDP = ("ddp", "ddp_float32", "balanced", "rebalanced")


class NotMeasuredError(Exception):
    """A trial is needed that has no saved outcome and must not run now."""


class SavedRuns:
    """The outcomes of trials.

    Args:
        path, machine: see `RunFile`.

    Attributes:
        simulates: whether missing trials in simulated time are run.

    Raises:
        UserError: the file has other contents.
    """

    def __init__(self, path: Path | None, machine: Fields) -> None:
        self.file = RunFile(path, machine, lambda fields: Trial.from_fields(fields).to_json(), Outcome)
        self.simulates = False

    def __contains__(self, trial: Trial) -> bool:
        return trial.to_json() in self.file.outcomes

    def outcome(self, trial: Trial) -> Outcome:
        """Return the saved outcome of a trial, or simulate it.

        Raises:
            NotMeasuredError: it has no outcome, and is not to be simulated.
        """
        if trial.engine in _TRAIN_LIKE_DDP and not trial.real:
            plain = trial.but(engine="ddp", scenario="equal")
            if trial != plain:
                return Outcome(self.outcome(plain).loss, simulated_ddp.duration(trial))
        if trial.engine == "balanced_sync" and not trial.real:
            ddp = self.outcome(trial.but(engine="ddp", options={}))
            return Outcome(ddp.loss, divided_batches.duration(trial))
        if trial not in self:
            if trial.real or not self.simulates:
                raise NotMeasuredError(str(trial))
            self.run(trial, _SIMULATIONS[trial.engine])
        return self.file.outcomes[trial.to_json()]

    def run(self, trial: Trial, runner: Callable[[Trial], Outcome]) -> None:
        """Run a trial and save its outcome. Several threads may do so at once."""
        began = time.monotonic()
        outcome = runner(trial)
        self.file.add(dataclasses.asdict(trial), dataclasses.asdict(outcome), is_timed=trial.real)
        figures = "".join(f", {name} {value:.3g}" for name, value in outcome.figures.items())
        took = time.monotonic() - began
        report.progress(f"{trial}: loss {outcome.loss:.3f} after {outcome.seconds:.1f} s{figures} (took {took:.0f} s)")
