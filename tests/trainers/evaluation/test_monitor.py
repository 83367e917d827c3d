"""`train.monitor` with one worker: best-model selection, early stopping, resuming and invalid options."""

import json
import shutil
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file
from support.overshooting import held_out_loss, write_job

import gosgd
from gosgd.gossip.runtime.job import Job
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor.progress import format_summary
from gosgd.trainers.runner import Runner
from gosgd.utils.errors import UserError

BEST = Path("run/best/model.safetensors")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    write_job(tmp_path)
    yield
    sys.modules.pop("overshooting", None)


def plan(*overrides):
    return make_plan(read_run_config("job.yaml", ["run.dir=run", "exchange={method: none}", *overrides], 1), "auto")


def train(*overrides):
    planned = plan(*overrides)
    planned.prepare_directory()
    try:
        Runner(planned.run, planned.directory, job := Job.from_environment(), resume=True).work()
        job.checks.raise_deferred()
    finally:
        planned.directory.release()
    return gosgd.open_run("run").summary


def test_best_weights_match_run_stopped_at_best_step():
    summary = train()
    step = summary["best"]["step"]
    assert step in (30, 40), "1 - 0.98^n passes 0.5 at n = 34"
    assert (summary["steps"], summary["stopped_early"]) == (step + 30, True)
    assert f"at step {step}, saved in best/" in format_summary(summary, Path("run"))
    best = load_file(BEST)["weight"].clone()
    shutil.rmtree("run")
    assert "best" not in train(f"train={{steps: {step}, sampling: independent}}")
    assert load_file("run/final/model.safetensors")["weight"] == best


def test_final_model_is_compared_with_best_on_same_evaluation_subset():
    summary = train("train.steps=5", "run.eval_every=2", "run.eval_samples=1")
    assert (summary["best"]["step"], summary["stopped_early"]) == (5, False)
    assert summary["best"]["metrics"]["loss"] == pytest.approx((float(load_file(BEST)["weight"]) - 0.2) ** 2)
    assert summary["loss"] == pytest.approx(held_out_loss(load_file(BEST)))


def test_the_last_point_of_a_curve_uses_the_same_subset_as_the_others():
    summary = train("train.steps=5", "run.eval_every=2", "run.eval_samples=1", "train.monitor=null")
    final = load_file("run/final/model.safetensors")
    last_point = json.loads(Path("run/metrics.jsonl").read_text().splitlines()[-1])
    assert (last_point["step"], last_point["test_loss"]) == (5, pytest.approx((float(final["weight"]) - 0.2) ** 2))
    assert summary["loss"] == pytest.approx(held_out_loss(final))


def test_equal_metric_does_not_count_as_improvement():
    summary = train("train.monitor={metric: rank, mode: max, patience: 2}")
    assert (summary["best"]["step"], summary["steps"]) == (10, 30)


@pytest.mark.parametrize("lost", ["final", "checkpoints"])
@pytest.mark.slow
def test_a_resume_keeps_the_best_model_and_counts_repeated_evaluations_once(lost):
    first = train()
    saved = BEST.read_bytes()
    shutil.rmtree(f"run/{lost}")
    assert train()["steps"] == first["steps"]
    assert BEST.read_bytes() == saved


@pytest.mark.slow
def test_a_run_that_has_stopped_early_continues_only_with_more_patience():
    first = train()
    assert "stopped early; raise train.monitor.patience" in plan().describe_if_finished()
    assert not plan("train.monitor.patience=5").is_finished()
    assert train("train.monitor.patience=5")["steps"] == first["steps"] + 20


def test_changing_eval_samples_resets_best_model_tracking(caplog):
    train("train.steps=50")
    saved = BEST.read_bytes()
    assert train("train.steps=70", "run.eval_samples=2")["best"]["step"] == 60
    assert Path("run/best-before-job-1/model.safetensors").read_bytes() == saved
    assert "starts over after a change of eval_samples" in caplog.text


def test_failed_save_of_best_model_fails_the_job_at_its_end_and_still_resets_early_stopping_patience(caplog):
    train("train.steps=10")
    Path("run/.best-of-worker-0").touch()  # a file blocks the temporary folder of the best model
    with pytest.raises(ValueError, match="add unsaved_best_model to run"):
        train("train.steps=35", "train.monitor.patience=1")
    summary = gosgd.open_run("run").summary
    assert (summary["best"]["step"], summary["stopped_early"]) == (10, False)
    assert "step 20 is the best so far, but cannot be saved" in caplog.text


def test_a_corrupt_best_model_is_reported_before_the_resume():
    train("train.steps=10")
    BEST.write_bytes(b"damaged")
    with pytest.raises(UserError, match="the file is damaged"):
        plan()


def test_questionable_monitor_settings_trigger_warnings(capsys):
    plan("train.monitor.mode=max", "train.steps=10")
    warnings = capsys.readouterr().err
    assert all(text in warnings for text in ("the worst loss", "no evaluations to compare"))
    plan()
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("train.monitor.metric=accuracy", "^override .*: got 'accuracy', expected one of rank, loss"),
        ("train.monitor.metric=rank", "expected mode: min or max"),
        ("run.eval_every=0", "expected periodic evaluations"),
    ],
)
def test_invalid_monitor_config_is_rejected_before_training(override, message):
    with pytest.raises(UserError, match=message):
        plan(override)


def test_summary_table_shows_loss_after_early_stopping_with_partitioned_data():
    summary = train("data.partition.name=iid")
    assert summary["stopped_early"]
    assert format_summary(summary, Path("run")).splitlines()[2].endswith(f"{summary['loss']:.4f}")


@pytest.mark.parametrize("step", [40, 70], ids=["best", "last"])
@pytest.mark.parametrize("grace_s", [600, 0.001], ids=["completed", "repeated"])
@pytest.mark.slow
def test_evaluation_due_at_shutdown_is_not_lost_on_resume(step, grace_s):
    whole = train()
    shutil.rmtree("run")
    stop = [f"task.stop=[0, {step}, 0.01]", f"run.grace_s={grace_s}"]
    assert train(*stop)["interrupted"]
    assert gosgd.open_run("run").metrics[-1]["step"] == (step if grace_s > 1 else step - 10)
    resumed = train(*stop)
    assert (resumed["best"]["metrics"], resumed["loss"]) == (whole["best"]["metrics"], whole["loss"])
    assert [line["step"] for line in gosgd.open_run("run").metrics] == [*range(10, 80, 10), 70]


@pytest.mark.parametrize("has_digest", [True, False], ids=["current", "earlier release"])
@pytest.mark.slow
def test_changed_held_out_data_of_same_size_resets_best_model_tracking(has_digest, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        if not has_digest:
            patch.setattr("gosgd.launch.jobs.yaml_plan.held_out_digest", lambda run, data: None)
        first = train()
    assert plan().is_finished() and plan("data.eval_batch_size=3", "data.batch_size=4").is_finished()
    assert not plan("data.shift=-1").is_finished()
    best = train("data.shift=-1")["best"]
    assert best["step"] == first["steps"] + 10
    assert best["metrics"]["loss"] == pytest.approx(held_out_loss({"weight": load_file(BEST)["weight"] + 1}))
    assert "starts over after a change of the held-out samples" in caplog.text
