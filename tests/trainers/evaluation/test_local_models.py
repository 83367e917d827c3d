"""Metrics of local models, and per-worker test sets, against plain PyTorch."""

import math
from pathlib import Path

import pytest
from support.commands import main
from support.hospitals import JOB, ON_TEST_DATA, SHARED, check_summary, held_out, local_weights, metrics, saved_weights
from support.train_workers import train as train_workers

import gosgd
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.launch.supervisor.progress import format_summary
from gosgd.launch.supervisor.shard_results import format_shard_results
from gosgd.trainers.data.shards import ShardContents
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import empty_summary
from gosgd.trainers.run_files.shard_records import read_shard_results, write_shards
from gosgd.trainers.worker.local_results import average_local_metrics

GOSSIP = "exchange={method: gosgd, rho: 0.2}"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.yaml").write_text(JOB)


def train(*overrides, run="run", **options):
    return train_workers(Path("job.yaml"), Path(run).absolute(), 2, *overrides, **options)


@pytest.mark.slow
@pytest.mark.in_ci("gosgd*")
@pytest.mark.parametrize(
    "method", ["gosgd, rho: 0.2", "none", "fully_sync", "async_diloco", "matrix, schedule: ring, overlap_steps: 1"]
)
def test_per_worker_test_metrics_are_weighted_by_sample_count(method):
    train(f"exchange={{method: {method}}}")
    summary = check_summary("run")
    assert gosgd.open_run("run").evaluate() == pytest.approx({name: summary[name] for name in ("accuracy", "loss")})
    assert "consensus model on test data, pooled over 2 workers" in format_summary(summary, Path("run"))


@pytest.mark.slow
def test_local_evaluation_is_optional_and_changes_no_weights():
    assert train(SHARED, "run.eval_local=true") == train(SHARED, run="default")
    assert "local_loss" not in gosgd.open_run("default").summary
    summary = check_summary("run", shared=True)
    assert [line["eval_step"] for line in gosgd.open_run("run").worker_metrics[1]] == [10, 20, 30]
    assert format_summary(summary, Path("run")).startswith(
        f"local models on test data, mean of 2 workers\n  local accuracy  {summary['local_accuracy']:.2%}"
    )


@pytest.mark.slow
@pytest.mark.in_ci("*persyn*")
@pytest.mark.parametrize("exchange", ["exchange={method: persyn, tau: 7}", GOSSIP])
def test_curves_keep_their_samples_at_the_last_point_and_the_summary_uses_all(exchange):
    train(exchange, "run.eval_samples=16")
    check_summary("run")
    run = gosgd.open_run("run")
    thirds = [(x[::3], y[::3]) for x, y in map(held_out, range(2))]
    weights = [local_weights("run", rank) for rank in range(2)]
    for rank, lines in run.worker_metrics.items():
        assert {line["eval_count"] for line in lines if "eval_step" in line} == {len(thirds[rank][1])}
        assert lines[-1]["test_loss"] == pytest.approx(metrics([weights[rank]], [thirds[rank]])["loss"])
    (report,) = read_all([run.path])
    assert report.local.lines[-1]["test_local_loss"] == pytest.approx(metrics(weights, thirds)["loss"])
    assert run.metrics[-1]["test_loss"] == pytest.approx(metrics([saved_weights("run/final")] * 2, thirds)["loss"])
    on_own_sets = [metrics([weights[rank]], [held_out(rank)])["loss"] for rank in range(2)]
    assert [one.metrics["loss"] for one in read_shard_results(RunDirectory("run"))] == pytest.approx(on_own_sets)


@pytest.mark.slow
@pytest.mark.in_ci("data.private*")
@pytest.mark.parametrize("override", ["data.private=true", GOSSIP])
def test_best_model_is_chosen_on_combined_worker_test_sets_and_reset_if_one_changes(override):
    monitor = [override, "train.monitor={metric: loss, patience: 1}", "train.steps=900", "run.eval_samples=16"]
    monitor += ON_TEST_DATA
    train(*monitor, pause_s=0.002)
    summary = check_summary("run")
    assert summary["stopped_early"]
    thirds = [(x[::3], y[::3]) for x, y in map(held_out, range(2))]
    assert summary["best"]["metrics"] == pytest.approx(metrics([saved_weights("run/best")] * 2, thirds))
    train(*monitor, "data.flip_second=true", resume=True)
    assert Path("run/best-before-job-1").is_dir()


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("steps", [30, 40])
def test_resumed_job_reports_fresh_local_model_metrics(steps):
    train()
    train(f"train.steps={steps}", resume=True)
    assert check_summary("run")["job"] == 1


@pytest.mark.slow
def test_a_test_set_that_the_evaluating_worker_cannot_load_stops_the_job_before_training(capfd):
    assert main(["train", "job.yaml", GOSSIP, "data.private=true"]) == 2
    assert "add omitted_held_out_data to run.allow" in capfd.readouterr().err
    assert not Path("run/workers/0/metrics.jsonl").exists()


@pytest.mark.slow
def test_an_allowed_omission_of_a_test_set_is_reported(caplog):
    assert main(["train", "job.yaml", GOSSIP, "data.private=true", "run.allow=omitted_held_out_data"]) == 0
    run = gosgd.open_run("run")
    assert "pooled over only 1 of 2 workers" in format_summary(run.summary, run.path)
    assert any("omit the held-out set of worker" in text for _, text in RunDirectory(run.path).notices())
    run.evaluate()
    assert "omit the held-out set of worker 1" in caplog.text
    with pytest.raises(ValueError, match="add omitted_held_out_data"):
        run.evaluate("run.allow=[]")


def test_diverged_local_model_makes_mean_loss_nan():
    records = [{"test_loss": loss, "eval_count": 5} for loss in (1.0, None)]
    assert math.isnan(average_local_metrics(records)["local_loss"])


def test_summary_reports_missing_workers_and_lost_push_sum_mass(tmp_path):
    summary = empty_summary("job", "gosgd", 3, RunDirectory(tmp_path))
    summary |= {"loss": 1.0, "local_loss": 2.0, "eval_local": {"workers": 2, "missing": [1]}, "held_out": "validation"}
    text = format_summary(summary | {"mass_total": 1.0, "mass_lost": 0.25}, tmp_path)
    assert "local models on validation data, mean of only 2 of 3 workers (missing ranks: 1)" in text
    assert "25% of the workers' averaging weights" in text


def test_many_shards_are_summarized_as_min_median_max(tmp_path):
    write_shards(RunDirectory(tmp_path), [ShardContents(size, None) for size in range(1, 98)], [])
    rows = [line.split()[:2] for line in format_shard_results(RunDirectory(tmp_path)).splitlines()[1:]]
    assert rows == [["97", "workers"], ["min", "1"], ["median", "49"], ["max", "97"]]
