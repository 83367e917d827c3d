"""Scores a model on the test set once, after a run that has evaluated and selected only on validation data."""

import math
import tempfile
from pathlib import Path
from typing import NoReturn, cast

import torch

from gosgd.gossip.runtime.devices.device_assignment import assign_device
from gosgd.trainers.checkpoints.best_model import read_best_model
from gosgd.trainers.config import RunConfig
from gosgd.trainers.evaluation.final_evaluation import evaluate_final_model
from gosgd.trainers.evaluation.trained_model import TrainedModel
from gosgd.trainers.loop.user_loop import UserLoop
from gosgd.trainers.loop.worker import Worker
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import update_summary
from gosgd.trainers.runner import call_loop
from gosgd.trainers.solo import solo_context
from gosgd.trainers.torch_settings.rng_state import preserve_rng_state
from gosgd.utils.errors import UserError, one_line

_TESTS_LOOPS_SINCE = 15
"""The first version of the run directory in which a loop has a test score."""
_REPRODUCTION_TOLERANCE = 0.02
"""Another device, or an evaluation that is not split among workers, may round and draw differently."""


def scores_on_test_set(run: RunConfig) -> bool:
    """Return the value of `run.eval_test`, which has no effect if the run evaluates on the test set anyway."""
    if run.held_out != "validation":
        return False
    return run.train.monitor is not None if run.run.eval_test is None else run.run.eval_test


def add_test_score(run: RunConfig, directory: RunDirectory) -> str | None:
    """Add the test metrics of the best model, or else of the final one, to a finished run's summary if it lacks them.

    Returns:
        A message if they cannot be computed. The run has its results all the same, and its data may have no test set.
    """
    summary = directory.summary_of_last_job()
    is_finished = summary.get("interrupted") is False and not summary.get("diverged")
    if not is_finished or "test_metrics" in summary or not scores_on_test_set(run):
        return None
    try:
        trained = TrainedModel(directory, best=bool(summary.get("best")))
        if run.loop is None:
            update_summary(directory, test_metrics=evaluate_final_model(trained, ["data.held_out=test"]).metrics)
        elif directory.check_version() >= _TESTS_LOOPS_SINCE:
            update_summary(directory, test_metrics=_test_loop(run, trained))
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        return f"{directory.path} has no test score: {one_line(str(error))}"
    return None


def _test_loop(run: RunConfig, trained: TrainedModel) -> dict[str, float]:
    """`evaluate` may use more than the saved modules, so it must first reproduce the run's validation score."""
    stored, found = trained.stored_metrics(), _evaluate_loop(run, trained, "validation")
    for name in [run.train.monitor.metric] if run.train.monitor else list(found)[:1]:
        if not math.isclose(found[name], stored[name], rel_tol=_REPRODUCTION_TOLERANCE, abs_tol=1e-6):
            raise UserError(
                f"got the validation {name} {found[name]:.4g} from the saved model, expected the run's"
                f" {stored[name]:.4g}; attach every module that evaluate uses, and let it read no variable of the loop"
            )
    return _evaluate_loop(run, trained, "test")


class _ReachedSteps(BaseException):
    """Leaves the user's function before it trains."""


class _WorkerUntilSteps(Worker):
    def steps(self) -> NoReturn:
        raise _ReachedSteps(self._attached("steps"))


@preserve_rng_state()
def _evaluate_loop(run: RunConfig, trained: TrainedModel, held_out: str) -> dict[str, float]:
    """Call the loop's function up to its first step, and then its `evaluate` with the saved weights."""
    assert run.loop is not None
    loop = run.loop.model_copy(update={"held_out": held_out})
    run = run.model_copy(update={"train": run.train.model_copy(update={"replicate": 1})})
    device = torch.device("cpu") if run.run.device == "cpu" else assign_device(0, workers=1)
    best = read_best_model(trained.directory.best) if trained.is_best else None
    with tempfile.TemporaryDirectory() as run_dir:  # the function must not overwrite its files in the real one
        try:
            call_loop(loop, _WorkerUntilSteps(solo_context(run, Path(run_dir), device)))
        except _ReachedSteps as reached:
            attached = cast(UserLoop, reached.args[0])
            trained.load_into(attached.state.bare_model)
            evaluator = attached.create_evaluator()
            evaluator.step = best.step if best else trained.directory.stored_summary()["steps"]
            return evaluator.metrics([evaluator.measure(evaluator.batches())])
    raise UserError(f"the loop's function has returned without training for held_out={held_out}")
