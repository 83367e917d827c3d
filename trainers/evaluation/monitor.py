"""The criterion of `train.monitor`, and the checks of its settings."""

from collections.abc import Iterator

from gosgd.trainers.checkpoints.best_model import (
    SelectionCriterion,
)
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.trainers.data.base import Data, split_options
from gosgd.trainers.evaluation.held_out_sets import HeldOutSets
from gosgd.trainers.monitor_options import default_metric_mode
from gosgd.trainers.run_files.run_directory import RunDirectory


def selection_criterion(run: RunConfig, data: Data, digest: str | None) -> SelectionCriterion:
    """Return the metric and the evaluation data that select the best model. `digest` is a hash of that data."""
    assert run.train.monitor is not None
    return SelectionCriterion(
        metric=run.train.monitor.metric,
        mode=run.train.monitor.direction,
        held_out=split_options(run.data).held_out,
        held_out_size=data.test_size(),
        eval_samples=run.run.eval_samples,
        held_out_digest=digest,
    )


def recorded_held_out_digest(directory: RunDirectory) -> str | None:
    """Return the test set hash recorded at launch. Rehashing in a worker could differ, due to random transforms."""
    return directory.read_environment().get("held_out_digest")


def job_criterion(run: RunConfig, data: Data, directory: RunDirectory, sets: HeldOutSets) -> SelectionCriterion:
    """Return the criterion of a running job, which covers the held-out sets of all workers."""
    digest = recorded_held_out_digest(directory)
    if sets.differ_by_worker:  # the hash recorded at launch covers only worker 0's test set
        digest = f"{digest or ''}+{sets.digest()}"
    return selection_criterion(run, data, digest)


def has_stopped_early(run: RunConfig, directory: RunDirectory, criterion: SelectionCriterion | None) -> bool:
    """Return whether the run stopped early, and would stop again immediately if resumed with this config."""
    options, summary = run.train.monitor, directory.stored_summary()
    if options is None or options.patience is None or not summary.get("stopped_early"):
        return False
    best = summary["best"] or {}
    if digest := best.get("held_out_digest"):  # has the form "<worker 0's test set hash>[+<hash of all sets>]"
        best["held_out_digest"] = digest.partition("+")[0] or None
    has_same_criterion = criterion is not None and all(best.get(name) == value for name, value in criterion)
    return has_same_criterion and options.patience <= summary["patience"]


def monitor_conflict(run: RunConfig) -> str | None:
    """Return an error message if best-model selection is combined with per-worker (unaveraged) layers, else None."""
    if run.train.monitor is None or not get_method_options(run).local_patterns():
        return None
    return (
        "train.monitor: got exchange.local, expected one model for all workers, because only worker 0's personalized"
        " layers would be scored and saved; set train.monitor=null and choose train.steps from the workers' curves in"
        " gosgd report, or remove exchange.local"
    )


def selection_on_test_data(run: RunConfig) -> str | None:
    """Return the problem if `train.monitor` selects on the test set. A loop shows that only by its `held_out`."""
    if run.train.monitor is None:
        return None
    if run.loop is None:
        key, is_on_test_set = "data.held_out", run.data.held_out != "validation"
    else:
        key, is_on_test_set = "loop.held_out", run.loop.options().get("held_out") == "test"
    if not is_on_test_set:
        return None
    return (
        "train.monitor: got the test set, expected validation data, because the test score of a model that is selected"
        f" on it is too optimistic; set {key}=validation"
    )


def monitor_warnings(run: RunConfig, steps: int) -> Iterator[str]:
    """Yield start-up warnings about questionable `train.monitor` settings."""
    options = run.train.monitor
    if options is None:
        return
    if conflict := monitor_conflict(run):
        yield conflict
    if (expected := default_metric_mode(options.metric)) not in (None, options.direction):
        yield f"train.monitor.mode={options.mode} keeps the model with the worst {options.metric}; expected {expected}"
    if 0 < steps <= run.run.eval_every:
        yield f"train.monitor has no evaluations to compare in {steps:,} steps; lower run.eval_every"
