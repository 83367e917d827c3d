"""Hyperparameter tuning in sweeps (`tune`): trials, selection of the best trial, and final runs."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from support.launching import kill_all, processes, until
from test_sweep import rows, start_sweep, summary, sweep

from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report.run_reader import PlannedRun, RunData
from gosgd.launch.experiments.sweep.combinations import combinations
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.launch.experiments.sweep.tuning import apply_best_candidates, tuning_trials
from gosgd.utils.errors import UserError

pytestmark = pytest.mark.usefixtures("job")
RATES = "tune: {optimizer.lr: [0.1, 0.2, 0.4]}\n"
TARGET = "target: accuracy=0.9\n"
MONITOR = "train.monitor: {metric: loss}\n"
TABLE = """\
name: table
data: {name: table, path: train.csv, test_path: test.csv, target: label, batch_size: 16}
model: {name: mlp, hidden: [8]}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: none}
train: {steps: 40}
run: {workers: 1, tensorboard: false}
"""


def planned(text, *words):
    Path("study.yaml").write_text(f"base: small.yaml\n{text}")
    return combinations("study.yaml", words)


def selected(text, *outcomes):
    """Run the selection on fake trials, each given as its accuracy at every second, or as the name of its state."""
    wanted = planned(text)
    results = []
    for trial, outcome in zip(tuning_trials(wanted), outcomes, strict=True):
        state, curve = (outcome, [1.0]) if isinstance(outcome, str) else (None, outcome)
        lines = [{"step": at, "time": at, "test_accuracy": value} for at, value in enumerate(curve, start=1)]
        final = {"accuracy": curve[-1], "loss": 1.0, "best": {"metrics": {"loss": 1 - max(curve)}}}
        plan = PlannedRun(Path(), {}, {}, state=state)
        results.append(RunData(trial.name, {}, evaluations=lines, summary=final, planned=plan, target=trial.target))
    return apply_best_candidates(wanted, results)


def write_table(name, seed, labels=("no", "yes")):
    points = np.random.default_rng(seed).normal(size=(200, 2))
    Path(name).write_text("x,y,label\n" + "".join(f"{x},{y},{labels[int(x > y)]}\n" for x, y in points))


@pytest.mark.parametrize(("metric", "in_trials"), [("accuracy", None), ("local_accuracy", True)])
def test_tuning_trials_evaluate_per_worker_models_only_if_target_metric_needs_them(metric, in_trials):
    wanted = planned(f"{RATES}target: {metric}=0.9\nrun.eval_local: true")
    assert {trial.loaded.config.run.eval_local for trial in tuning_trials(wanted)} == {in_trials}
    assert wanted[0].loaded.config.run.eval_local


def test_tuning_runs_once_for_all_seeds_but_separately_for_other_swept_values():
    wanted = planned(RATES + "data.held_out: validation", "seed=0,1", "run.workers=2,4")
    trials = [trial.loaded.config for trial in tuning_trials(wanted)]
    found = [(run.run.workers, run.optimizer.lr, run.seed, run.data.held_out) for run in trials]
    assert found == [(workers, lr, 3, "validation") for workers in (2, 4) for lr in (0.1, 0.2, 0.4)]
    assert {loaded.config.data.held_out for one in wanted for loaded in one.alternatives} == {"test"}


def test_variants_and_cli_overrides_modify_tuning_grid():
    text = RATES + "variants: {a: {tune: {exchange.rho: [0.1, 1]}}, b: {tune: {optimizer.lr: null}}}"
    assert [trial.variant for trial in tuning_trials(planned(text))] == ["a"] * 6
    assert [trial.loaded.config.optimizer.lr for trial in tuning_trials(planned(text, "optimizer.lr=0.7"))] == [0.7] * 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("tune: {optimizer.lr: 0.1}", "expected a list of values"),
        ("tune: {optimizer.rl: [0.1]}", "study.yaml:2"),
        ("tune: {optimizer.lr: [0.1, 0.1]}", "the same configuration"),
        ("tune: {data.held_out: [test]}", "expected a hyperparameter"),
        (RATES + "sweep: {optimizer.lr: [1]}", "in both tune and sweep"),
        ("target: local_loss=1\nrun.eval_local: false", "expected true for the target"),
    ],
)
def test_invalid_tune_section_is_rejected(text, message):
    with pytest.raises(UserError, match=message):
        planned(text)


@pytest.mark.parametrize(
    ("text", "outcomes", "rate", "criterion"),
    [
        (TARGET, ([0.5, 0.99], [0.9, 0.91], [0.5, 0.6]), 0.2, "the time to the target"),
        (TARGET, ([0.9, 0.91], [0.9, 0.92], "diverged"), 0.2, "the time to the target"),
        (TARGET, ("diverged", [0.6], [0.7]), 0.4, "the final accuracy, because no trial reached the target"),
        ("", ([0.5, 0.8], [0.9, 0.7], "diverged"), 0.1, "the final accuracy"),
        (MONITOR, ([0.5, 0.8], [0.9, 0.7], "diverged"), 0.2, "the best loss"),
    ],
)
def test_best_non_diverged_trial_is_selected_by_criterion(text, outcomes, rate, criterion):
    (run,) = selected(RATES + text, *outcomes).combinations
    assert (run.loaded.config.optimizer.lr, run.tuning.criterion) == (rate, criterion)
    assert run.tuning.edges == ([] if rate == 0.2 else ["optimizer.lr"])


def test_trials_are_ranked_by_mean_over_tuning_seeds():
    text = "tune: {seed: [8, 9], optimizer.lr: [0.1, 0.2, 0.4]}"
    (run,) = selected(text, [0.9], [0.1], [0.6], [0.6], [1.0], "diverged").combinations
    assert (run.tuning.values, run.loaded.config.seed) == ({"optimizer.lr": 0.2}, 3)


@pytest.mark.parametrize("outcomes", [["diverged"] * 3, ["failed", [0.5], [0.6]]])
def test_sweep_variant_is_skipped_if_its_best_tuning_trial_cannot_be_determined(outcomes):
    runs, (failure,) = selected(RATES + "variants: {a: {exchange.rho: 1}, b: {}}", *outcomes, [0.1], [0.2], [0.3])
    assert [run.variant for run in runs] == ["b"]
    assert failure.startswith("a is left out")


def test_per_worker_accuracy_target_enables_evaluation_of_each_workers_model():
    assert planned("target: local_accuracy=0.9")[0].loaded.config.run.eval_local


@pytest.mark.parametrize(("word", "every"), [("train.steps=100", 5), ("train.epochs=20", 10), ("run.eval_every=0", 0)])
def test_a_sweep_evaluates_twenty_times_by_default(word, every):
    write_table("train.csv", 0)
    write_table("test.csv", 1)
    Path("study.yaml").write_text(TABLE)
    (entry,) = SweepFolder(Path("out")).assign(combinations("study.yaml", [word, "data.batch_size=20"]))
    assert entry.loaded.config.run.eval_every == every


def test_legacy_runs_without_periodic_evaluation_are_reused():
    Path("study.yaml").write_text(TABLE)
    folder = SweepFolder(Path("out"))
    with folder.lock_and_prepare(folder.assign(combinations("study.yaml", ["run.eval_every=0", "seed=0,1"]))):
        entries = folder.assign(combinations("study.yaml", ["seed=1,2"]))
    assert [(one.run.name, one.loaded.config.run.eval_every) for one in entries] == [("seed-1", 0), ("seed-2", 0)]


@pytest.mark.slow
def test_hyperparameter_selection_is_independent_of_test_labels():
    Path("study.yaml").write_text(TABLE + "tune: {optimizer.lr: [1e30, 1e-6, 0.3]}")
    write_table("train.csv", 0)
    accuracies = []
    for labels in (("no", "yes"), ("yes", "no")):  # with swapped labels, the untrained model has the best test accuracy
        write_table("test.csv", 1, labels)
        assert "2 finished, 1 diverged" in sweep("study.yaml")
        (row,) = rows()
        assert (row["optimizer.lr"], row["held_out"]) == ("0.3", "test")
        accuracies.append(float(row["accuracy"]))
    assert accuracies[0] == pytest.approx(1 - accuracies[1]) and accuracies[0] > 0.9
    assert len(list(csv.DictReader(Path("out/curves.csv").read_text().splitlines()))) == 20


@pytest.mark.slow
def test_the_best_tuned_variant_is_named_by_its_trials_and_not_by_the_test_set():
    variants = "variants: {trained: {tune: {optimizer.lr: [0.3]}}, untrained: {tune: {optimizer.lr: [1e-6]}}}"
    Path("study.yaml").write_text(TABLE + variants)
    write_table("train.csv", 0)
    write_table("test.csv", 1, labels=("yes", "no"))
    sweep("study.yaml")
    accuracies = {row["variant"]: float(row["accuracy"]) for row in rows()}
    assert accuracies["trained"] < accuracies["untrained"]
    page = Path("out/report.html").read_text()
    assert "highest mean validation accuracy: trained" in page and f"{accuracies['trained']:.2%} on test data" in page


@pytest.mark.slow
def test_best_checkpoint_is_selected_on_validation_set_and_evaluated_on_test_set(capsys):
    Path("study.yaml").write_text(TABLE + MONITOR + "run.eval_every: 10\ntune: {optimizer.lr: [0.3]}")
    write_table("train.csv", 0)
    write_table("test.csv", 1, labels=("yes", "no"))
    sweep("study.yaml")
    (row,) = rows()
    assert row["held_out"] == "validation" and float(row["best_accuracy"]) > 0.8 > 0.2 > float(
        row["best_test_accuracy"]
    )
    assert main(["evaluate", "out/base", "data.held_out=test", "--best", "--json", "-"]) == 0
    assert float(row["best_test_loss"]) == pytest.approx(json.loads(capsys.readouterr().out)["loss"])


@pytest.mark.slow
@pytest.mark.nightly
def test_sweep_resumes_after_kill_during_tuning_or_final_runs(job):
    Path("study.yaml").write_text("base: own.yaml\ntune: {optimizer.lr: [1e-6, 0.1]}")
    words = ["study.yaml", "run.workers=1", "exchange.method=none", "train.steps=300", "run.checkpoint_every=30"]
    words += ["--parallel", "1"]
    (job / "slowly").touch()
    for run in ("tuning/lr-0.1", "base"):
        with start_sweep(*words):
            until(lambda run=run: list(job.glob(f"out/{run}/checkpoints/*/step-*")))
            kill_all(processes(job))
    (job / "slowly").unlink()
    assert "base: continues" in sweep(*words)
    assert [summary(run)["job"] for run in ("tuning/lr-1e-06", "tuning/lr-0.1", "base")] == [0, 1, 1]
    assert [(row["optimizer.lr"], row["steps"]) for row in rows()] == [("0.1", "300")]


def test_first_slurm_array_contains_tuning_trials(capsys):
    planned(RATES)
    assert main(["sweep", "study.yaml", "--out", "out", "--slurm"]) == 0
    assert "run the same command again" in capsys.readouterr().err
    assert "lr-0.4" in Path("out/tuning/slurm.sh").read_text()
