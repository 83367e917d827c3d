"""Runs the searches of the selected scenarios, engines and seeds, and collects their results as rows."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from typing import Any, NamedTuple

from benchmarks.time_to_loss.saved_runs import NotMeasuredError, SavedRuns
from benchmarks.time_to_loss.search import Result, Search
from benchmarks.time_to_loss.trial import ENGINES, SCENARIOS

Row = dict[str, Any]
"""The runs of one engine, or of gosgd with one rate, in one scenario; as in the JSON file."""


class Selection(NamedTuple):
    """The part of the benchmark that is run."""

    scenarios: Sequence[str]
    engines: Sequence[str]
    seeds: Sequence[int]

    def synchronous(self) -> list[tuple[str, str]]:
        """Return the pairs of a synchronous engine and a scenario. These engines are not run with kills."""
        scenarios = [scenario for scenario in self.scenarios if not SCENARIOS[scenario].kills]
        return [(engine, scenario) for scenario in scenarios for engine in self.engines if engine != "gosgd"]


def _in_threads(calls: Sequence[Callable[[], object]], runs: SavedRuns, threads: int) -> None:
    """Make all calls. After an error or a signal, end the running trials."""
    with ThreadPoolExecutor(threads) as pool:
        try:
            for future in as_completed([pool.submit(call) for call in calls]):
                future.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            runs.runners.stop()
            raise


def tune(search: Search, runs: SavedRuns, selection: Selection) -> None:
    """Make the unpadded runs, which give the targets and the settings of the synchronous engines."""
    calls: list[Callable[[], object]] = [partial(search.target, seed) for seed in selection.seeds]
    for engine in dict.fromkeys(engine for engine, _ in selection.synchronous() if engine != "ddp"):
        calls += [partial(search.tuned, engine, period) for period in search.plan.periods]
    for seed in selection.seeds:
        calls += [partial(search.prepared, engine, scenario, seed) for engine, scenario in selection.synchronous()]
    _in_threads(calls, runs, threads=4)


def measure(search: Search, runs: SavedRuns, selection: Selection) -> None:
    """Make the padded runs."""
    pairs = selection.synchronous()
    calls = [partial(search.synchronous, *pair, seed) for seed in selection.seeds for pair in pairs]
    _in_threads(calls, runs, threads=max(1, len(calls)))
    if "gosgd" in selection.engines:
        gossip = [
            partial(_gossip, search, scenario, seed) for seed in selection.seeds for scenario in selection.scenarios
        ]
        _in_threads(gossip, runs, threads=1)


def _gossip(search: Search, scenario: str, seed: int) -> None:
    """Measure all rates with seed 0. With other seeds, measure `auto` and the best fixed rate."""
    for rho in search.plan.rates_in(scenario):
        if seed == 0 or rho in ("auto", search.best_fixed_rate(scenario)):
            search.gossip(rho, scenario, seed)


def collect(search: Search, seeds: Sequence[int]) -> list[Row]:
    """Return a row for everything that has been measured, also outside of the selected scenarios and engines."""
    rows = []
    for scenario in SCENARIOS:
        measurements = [partial(search.synchronous, engine, scenario) for engine in ENGINES if engine != "gosgd"]
        measurements += [partial(search.gossip, rho, scenario) for rho in search.plan.rates_in(scenario)]
        for measurement in measurements:
            results = []
            for seed in seeds:
                with contextlib.suppress(NotMeasuredError):
                    results.append(measurement(seed))
            if results:
                trial = results[0].trial
                settings = {"scenario": scenario, "engine": trial.engine, "options": trial.options, "lr": trial.lr}
                rows.append(settings | {"runs": [_describe(result) for result in results]})
    return rows


def _describe(result: Result) -> dict[str, Any]:
    return {
        "seed": result.trial.seed,
        "steps": result.trial.steps,
        "target": result.target,
        "reached": result.reached is not None,
        "seconds": result.seconds,
        "loss": result.outcome.loss,
        **dataclasses.asdict(result.outcome),
    }
