"""Scores a model on the test set once, after a run that has evaluated and selected only on validation data."""

from gosgd.trainers.config import RunConfig
from gosgd.trainers.evaluation.final_evaluation import evaluate_final_model
from gosgd.trainers.evaluation.trained_model import TrainedModel
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import update_summary
from gosgd.utils.errors import one_line


def scores_on_test_set(run: RunConfig) -> bool:
    """Return the value of `run.eval_test`, which has no effect if the run evaluates on the test set anyway."""
    if run.loop is not None or run.data.held_out != "validation":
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
        update_summary(directory, test_metrics=evaluate_final_model(trained, ["data.held_out=test"]).metrics)
    except Exception as error:  # the user's code may raise anything
        return f"{directory.path} has no test score: {one_line(str(error))}"
    return None
