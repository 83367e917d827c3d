"""Selects the best hyperparameters of each grid search in a sweep, from trial runs on validation data."""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

from gosgd.launch.experiments.report.curves import cost_to_target
from gosgd.launch.experiments.report.run_reader import FINISHED, RunData, Tuning
from gosgd.launch.experiments.sweep.combinations import Candidate, Combination, GridSearch
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError


class TuningResult(NamedTuple):
    """The run configurations with their selected hyperparameters, and a message for each grid search that failed."""

    combinations: list[Combination]
    failures: list[str]


class Metric(NamedTuple):
    """The metric that ranks trials, taken from the best checkpoint if `is_monitored`, else from the final model.

    If it `is_tested`, its values are the test scores of runs that were evaluated on validation data.
    """

    name: str
    is_maximized: bool
    is_monitored: bool = False
    is_tested: bool = False

    def value(self, run: RunData) -> float:
        """Return this metric of a run, or NaN if it has none."""
        held_out = run.best.get("metrics", {}) if self.is_monitored else run.summary
        value = (run.test_metrics if self.is_tested else held_out).get(self.name)
        return math.nan if value is None else float(value)

    def cost(self, runs: Sequence[RunData]) -> float:
        """Return this metric's mean over the runs, negated if it is maximized, so that lower is always better."""
        mean = fmean(map(self.value, runs))
        return math.inf if math.isnan(mean) else -mean if self.is_maximized else mean

    def __str__(self) -> str:
        return f"the {'best' if self.is_monitored else 'final'} {self.name}"


def tuning_trials(combinations: Sequence[Combination]) -> list[Combination]:
    """Return the trial runs of all hyperparameter searches, without duplicates."""
    searches = dict.fromkeys(combo.search for combo in combinations if combo.search)
    return [trial for search in searches for candidate in search.candidates for trial in candidate.trials]


def apply_best_candidates(combinations: Sequence[Combination], results: Sequence[RunData]) -> TuningResult:
    """Give each run configuration the hyperparameters that won its grid search, if it has one.

    Args:
        results: one result per trial, in the order of `tuning_trials(combinations)`.

    Raises:
        UserError: no trial logged the metric that `--target` refers to.
    """
    result_iter = iter(results)
    winners: dict[GridSearch, tuple[int, Tuning]] = {}
    failures = []
    for search in dict.fromkeys(combo.search for combo in combinations if combo.search):
        runs = [[next(result_iter) for _ in candidate.trials] for candidate in search.candidates]
        finished_trials = {
            index: trials for index, trials in enumerate(runs) if all(run.state == FINISHED for run in trials)
        }
        # Select no winner if a trial crashed, because it might have been the best. Diverged trials simply lose.
        if failed_names := [run.name for trials in runs for run in trials if run.state not in (FINISHED, "diverged")]:
            failures.append(f"{search.name} is left out, because its trial {failed_names[0]} has no result")
        elif not finished_trials:
            failures.append(f"{search.name} is left out, because all its settings diverged; change its tune grid")
        else:
            winners[search] = _best_candidate(search.candidates, finished_trials)
    final_runs = []
    for combo in combinations:
        if combo.search is None:
            final_runs.append(combo)
        elif combo.search in winners:
            index, tuning = winners[combo.search]
            final_runs.append(replace(combo, loaded=combo.alternatives[index], tuning=tuning))
    return TuningResult(final_runs, failures)


def ranking_metric(run: RunData, config: RunConfig) -> Metric | None:
    """Return the metric of the target, of `train.monitor`, the accuracy or the loss, whichever the run has first."""
    if run.target:
        return Metric(run.target.metric, run.target.is_maximized)
    if monitor := config.train.monitor:
        return Metric(monitor.metric, monitor.direction == "max", is_monitored=True)
    return next((Metric(name, name == "accuracy") for name in ("accuracy", "loss") if name in run.figures), None)


def tuning_metric(runs: Sequence[RunData], config: RunConfig) -> Metric:
    """Return the `ranking_metric` of finished runs, or raise `UserError` if they report none with a direction."""
    if target := runs[0].target:
        target.check(line for run in runs for line in run.all_evaluations)
    if (metric := ranking_metric(runs[0], config)) is None:
        raise UserError(
            f"tune: got the metrics [{', '.join(runs[0].figures)}], expected loss or accuracy to rank the trials;"
            " return one from `evaluate`, or give another one's direction in a target, as in --target 'reward>=100'"
        )
    return metric


def _best_candidate(candidates: Sequence[Candidate], finished_trials: dict[int, list[RunData]]) -> tuple[int, Tuning]:
    """Return the index and the values of the best hyperparameter set.

    The set that reaches the `--target` value fastest wins. Without a target, or in a tie, the validation metric
    decides, then the validation loss, then the order in the grid.
    """
    first_index = min(finished_trials)
    first_run = finished_trials[first_index][0]
    loss_metric = Metric("loss", is_maximized=False)
    all_trials = [run for runs in finished_trials.values() for run in runs]
    metric = tuning_metric(all_trials, candidates[first_index].trials[0].loaded.config)

    def sort_key(index: int) -> tuple[float, ...]:
        runs = finished_trials[index]
        times_to_target = [cost[0] for run in runs if (cost := cost_to_target(run))]
        # Round the time, so that floating-point noise does not decide between equally fast candidates.
        return -len(times_to_target), round(sum(times_to_target), 9), metric.cost(runs), loss_metric.cost(runs)

    best_index = min(finished_trials, key=sort_key)
    criterion = str(metric)
    if any(map(cost_to_target, finished_trials[best_index])):
        criterion = "the time to the target"
    elif first_run.target:
        criterion += ", because no trial reached the target"
    values = candidates[best_index].values
    edge_keys = [key for key in values if _is_at_grid_edge(values[key], [other.values[key] for other in candidates])]
    return best_index, Tuning(values, edge_keys, criterion)


def _is_at_grid_edge(value: Any, grid: Sequence[Any]) -> bool:
    """Return whether `value` is nonzero and at an end of the searched range, so that a wider range might do better."""
    numeric_values = {item for item in grid if type(item) in (int, float)}
    return len(numeric_values) > 1 and value != 0 and value in (min(numeric_values), max(numeric_values))
