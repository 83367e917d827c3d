"""Every pair of trainer options is either rejected, or trains a tiny job that satisfies all invariants."""

import csv
import itertools
import json
import shutil
from pathlib import Path

import pytest
import reported_numbers
import torch
from covering_array import all_pairs, complete, covering_array, pairs_of
from safetensors import safe_open
from safetensors.torch import load, save_file
from tiny_components import read_table
from tiny_job import TinyJob
from torch.testing import assert_close
from trainer_options import CONFLICTS, DIMENSIONS, INTERRUPTED_STEP, PINNED, SYNCHRONOUS

import gosgd
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report.page import write_comparison
from gosgd.launch.experiments.sweep.comparison import read_runs

SEED = 0
ROWS_IN_CI = 3
FORBIDDEN = [frozenset(pair) for conflict in CONFLICTS for pair in itertools.product(*conflict)]
ACCEPTED = covering_array(DIMENSIONS, set(FORBIDDEN), SEED)
# Each of these rows has exactly one forbidden pair, so that no other conflict can mask it.
REJECTED = [row for pair in FORBIDDEN if (row := complete(dict(pair), DIMENSIONS, set(FORBIDDEN)))]


def cases(rows, pinned=()):
    """Return the rows as test cases. All are nightly, except for a CI sample of small jobs that covers many values."""
    small = [row for row in rows if not (row["replication"] and row["time"] == "nodes")]
    sample = [complete(row, DIMENSIONS, set(FORBIDDEN)) for row in pinned]
    rows = [*sample, *rows]
    while len(sample) < ROWS_IN_CI:
        sample.append(max(small, key=lambda row: len({level for one in (*sample, row) for level in one.items()})))
    return [
        pytest.param(
            row,
            id="-".join(row[name] for name in DIMENSIONS if row[name]),
            marks=[pytest.mark.slow] if row in sample else [pytest.mark.slow, pytest.mark.nightly],
        )
        for row in rows
    ]


@pytest.fixture
def job(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return TinyJob(request.param)


def test_generated_configs_cover_exactly_the_compatible_option_pairs():
    assert set().union(*map(pairs_of, ACCEPTED)) == set(all_pairs(DIMENSIONS)) - set(FORBIDDEN)


@pytest.mark.parametrize("job", cases(REJECTED), indirect=True)
def test_validate_and_train_reject_conflicting_options(job):
    for command in ("train", "validate"):
        code, errors = job.command(command, "job.yaml", "run.dir=run")
        assert code == 2, f"{command} exits with {code}: {errors}"
        assert "Traceback" not in errors
    assert not Path("run").exists()


@pytest.mark.parametrize("job", cases(ACCEPTED, PINNED), indirect=True)
def test_compatible_options_train_and_satisfy_all_invariants(job, subtests):
    if job.settings.get("train.init_from") == "source":
        job.train("source", "data.path=source.npz", "train={steps: 2, stop: each}")
    assert main(["validate", "job.yaml"]) == 0

    # Independent workers are deterministic too, but which weights an evaluation sees depends on their speed.
    is_deterministic = job.row["method"] in SYNCHRONOUS or (job.row["method"] == "none" and not job.row["monitor"])
    last_step = job.settings["train.steps"]
    job.train("uninterrupted", OBSERVED="1")
    if is_deterministic:
        last_step = summary_of("uninterrupted")["steps"]
    interrupt_and_resume(job, INTERRUPTED_STEP.get(job.row["interruption"], last_step))

    is_synchronous = job.row["method"] in SYNCHRONOUS
    is_reproducible = is_synchronous or job.row["time"]
    invariants = {
        reported_numbers.check_bytes: True,
        reported_numbers.check_consensus_error: True,
        reported_numbers.check_numbers_after_resume: is_synchronous,
        # balanced_sync continues without the killed worker, and early stopping depends on the evaluations.
        reported_numbers.check_numbers_after_kill: is_synchronous and job.row["method"] != "balanced_sync",
        reported_numbers.check_other_intervals: is_reproducible and job.row["monitor"] != "patience",
        check_resume: is_deterministic,
        check_summary: True,
        check_selection: job.row["monitor"],
        check_evaluate: True,
        check_predict: True,
        check_report: True,
        check_frozen_parameters: True,
        check_warm_start_with_negligible_learning_rate: True,
        check_resume_with_other_held_out_rows: job.row["monitor"],  # last, because it changes the run
    }
    for check, applies in invariants.items():
        if applies:
            with subtests.test(check.__name__):
                check(job)


def interrupt_and_resume(job, step):
    awaited = len(job.ranks) if job.row["method"] == "balanced_sync" else 1
    variables = {"INTERRUPTED_STEP": str(step), "AWAITED_WORKERS": str(awaited)}
    code, errors = job.command("train", "job.yaml", "run.dir=run", **variables)
    assert code == 0, errors
    if job.row["method"] in SYNCHRONOUS:  # an asynchronous job may end before any worker reaches that step
        assert Path("signalled").exists()
        assert list(Path("run/checkpoints").glob(f"*/step-{step:09}.safetensors"))
    job.train("run", "--resume=auto")


def summary_of(run):
    return json.loads(Path(run, "final/summary.json").read_text())


def learning_curve(run):
    return {line["step"]: line["test_loss"] for line in gosgd.open_run(run).metrics}


def read_csv(path):
    return list(csv.DictReader(Path(path).read_text().splitlines()))


def saved_models(job):
    """Yield the folder and rank of each saved model, and the CLI flags that select it."""
    for folder in ("final", "best") if job.row["monitor"] else ("final",):
        flags = ["--best"] if folder == "best" else []
        if job.row["personal"]:
            yield from ((folder, rank, [*flags, f"--worker={rank}"]) for rank in job.ranks)
        else:
            yield folder, None, flags


def tolerance(job):
    """Return the tolerance, which is wider under autocast, where one input bit can change an activation's rounding."""
    return 2e-3 if job.row["precision"] else 1e-5


def assert_metrics(job, reported, expected, prefix=""):
    assert {name: float(reported[prefix + name]) for name in expected} == pytest.approx(expected, rel=tolerance(job))


def check_resume(job):
    for key in ("steps", "stopped_early"):
        assert summary_of("run").get(key) == summary_of("uninterrupted").get(key), key
    # DDP rebuilds its buckets after a process's first step, which changes the summation order with over two ranks.
    ddp_size = job.settings.get("train.replicate", 1) * (len(job.ranks) if job.row["method"] == "fully_sync" else 1)
    for folder, rank, _ in saved_models(job):
        resumed, expected = (job.weights(f"{run}/{folder}", rank) for run in ("run", "uninterrupted"))
        assert_close(resumed, expected, rtol=0, atol=1e-6 if ddp_size > 2 else 0)
    if job.row["method"] in SYNCHRONOUS:
        assert learning_curve("run") == pytest.approx(learning_curve("uninterrupted"))


def check_summary(job, path="test.npz"):
    summary = summary_of("run")
    assert not summary["interrupted"]
    assert summary.get("stopped_early") or summary["steps"] >= job.settings["train.steps"]
    assert_metrics(job, summary, job.metrics(job.weights("run/final", 0), path))
    if job.row["monitor"]:
        assert_metrics(job, summary["best"]["metrics"], job.metrics(job.weights("run/best", 0), path))


def check_selection(job):
    summary = summary_of("run")
    best = summary["best"]
    assert best["metrics"]["loss"] == pytest.approx(min(line["test_loss"] for line in gosgd.open_run("run").metrics))
    if job.row["monitor"] == "patience" and job.row["method"] in SYNCHRONOUS:
        out_of_patience = best["step"] + job.settings["train.monitor.patience"] * job.settings["run.eval_every"]
        assert summary["steps"] == min(out_of_patience, job.settings["train.steps"])


def check_evaluate(job):
    for folder, rank, flags in saved_models(job):
        assert main(["evaluate", "run", "--json=metrics.json", *flags]) == 0
        reported = json.loads(Path("metrics.json").read_text())
        assert_metrics(job, reported, job.metrics(job.weights(f"run/{folder}", rank)))


def check_predict(job):
    for folder, rank, flags in saved_models(job):
        if job.settings["data.name"] == "table":
            options = flags if job.is_regression else [*flags, "--probabilities"]
            assert main(["predict", "run", "test.npz", "--out=predicted.csv", *options]) == 0
            columns = ["prediction"] if job.is_regression else [f"probability_{label}" for label in range(3)]
            predicted = torch.tensor([[float(row[name]) for name in columns] for row in read_csv("predicted.csv")])
        else:  # `gosgd predict` does not support custom datasets
            model = gosgd.open_run("run").load_model(best=folder == "best", worker=rank)
            with job.autocast():
                outputs = model(read_table("test.npz")[0]).double()
            predicted = outputs if job.is_regression else outputs.softmax(1)
        expected = job.predictions(job.weights(f"run/{folder}", rank))
        assert_close(predicted.double(), expected, rtol=tolerance(job), atol=tolerance(job))


def check_report(job):
    write_comparison(read_runs([Path("run")], None, False), Path(), plots=False)  # plots take longer than the job
    (reported,) = read_csv("runs.csv")
    assert_metrics(job, reported, job.metrics(job.weights("run/final", 0)))
    page = Path("report.html").read_text()
    summary = summary_of("run")
    assert f"{summary['loss']:.4f}" in page
    if job.row["monitor"]:
        assert f"{summary['best']['metrics']['loss']:.4f}" in page, "the report omits the best model"
        assert_metrics(job, reported, job.metrics(job.weights("run/best", 0)), prefix="best_")


def check_frozen_parameters(job):
    model = job.model()
    names = model.state_dict() if job.settings.get("train.freeze_batch_norm") else dict(model.named_parameters())
    frozen = {name for name in names if name.startswith(tuple(job.settings.get("train.freeze", ())))}
    for folder, rank, _ in saved_models(job):
        initial, saved = job.initial_weights(rank), job.weights(f"run/{folder}", rank)
        changed = {name for name in names if not torch.equal(initial[name], saved[name])}
        assert not changed & frozen
        assert changed or folder == "best", "nothing was trained"


def orthogonalize_factors(folder):
    """Orthogonalize the saved classifier factors, because training does so even at a negligible learning rate."""
    for path in Path(folder).rglob("*.safetensors"):
        with safe_open(path, "pt") as file:
            metadata = file.metadata()
        weights = load(path.read_bytes())
        for name in weights.keys() & {"head.left", "head.right"}:
            left, _, right = torch.linalg.svd(weights[name], full_matrices=False)
            weights[name] = left @ right
        save_file(weights, path, metadata)


def check_warm_start_with_negligible_learning_rate(job):
    """Check that two steps and an exchange leave each worker's weights and predictions unchanged."""
    shutil.copytree("run", "copy")
    source, folder = ("copy/best", "copy/best") if job.row["monitor"] == "best" else ("copy", "copy/final")
    if job.row["model"] == "factored" and job.row["frozen"] != "frozen_head":
        orthogonalize_factors(folder)
    negligible = ["optimizer.schedule.factor=1e-9", "model.momentum=0.0"]
    job.train("warm", f"train.init_from={source}", "train.steps=2", "train.stop=each", *negligible)
    for rank in job.ranks:
        before, after = job.weights(folder, rank), job.weights("warm/final", rank)
        floats = [name for name in before if before[name].is_floating_point()]
        bounds = {}
        if (job.row["method"], job.row["compress"]) == ("gosgd", "int8"):  # the documented int8 quantization error
            bounds = {"rtol": 0, "atol": max(before[name].abs().max().item() for name in floats) / 126}
        assert_close({name: after[name] for name in floats}, {name: before[name] for name in floats}, **bounds)
    assert_metrics(job, summary_of("warm"), job.metrics(job.weights("warm/final", 0)))


def check_resume_with_other_held_out_rows(job):
    longer = ["train.steps=24", "train.monitor.patience=null"]
    job.train("run", "--resume=auto", "data.test_path=other.npz", *longer)
    check_summary(job, "other.npz")
