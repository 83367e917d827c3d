"""`train.monitor` and sharded evaluation with several workers and hosts."""

import contextlib
import sys

import pytest
from safetensors.torch import load_file
from support.cluster_of_hosts import Cluster
from support.commands import main
from support.hosts import why_no_nixl
from support.launching import kill_all, processes, started, until
from support.overshooting import TEST_SHIFT, held_out_loss, write_job

import gosgd
from gosgd.trainers.run_files.run_directory import read_lines

pytestmark = pytest.mark.slow
ALLOW_DIFFERENT = "run.allow=different_held_out_data"
SYNCHRONOUS = {
    "fully_sync": "{method: fully_sync}",
    "persyn": "{method: persyn, tau: 7}",
    "easgd": "{method: easgd, tau: 3}",
    "matrix": "{method: matrix, schedule: ring, tau: 7}",
    "balanced_sync": "{method: balanced_sync, split: equal}",
}
METHODS = SYNCHRONOUS | {
    "gosgd": "{method: gosgd, rho: 0.5}",
    "async_diloco": "{method: async_diloco, period: 5}",
    "downpour": "{method: downpour, n_fetch: 2, n_push: 2}",
    "async_easgd": "{method: easgd, mode: async, tau: 3}",
    "none": "{method: none}",
}


@pytest.fixture(autouse=True)
def overshooting(job):
    write_job(job)
    yield
    sys.modules.pop("overshooting", None)


def train(method, *overrides):
    assert main(["train", "job.yaml", f"exchange={METHODS[method]}", "run.dir=run", *overrides]) == 0
    return checked_run()


def checked_run():
    """Open the run, check its reported losses against those computed from the saved weights, and return it."""
    run = gosgd.open_run("run")
    summary = run.summary
    best = summary["best"]["metrics"]["loss"]
    assert summary["stopped_early"] and not summary["interrupted"]
    assert best == min(line["test_loss"] for line in run.metrics)
    assert best == pytest.approx(held_out_loss(load_file("run/best/model.safetensors")), rel=1e-5)
    assert summary["loss"] == pytest.approx(held_out_loss(load_file("run/final/model.safetensors")), rel=1e-5)
    best_on_test = held_out_loss({"weight": load_file("run/best/model.safetensors")["weight"] - TEST_SHIFT})
    assert summary["test_metrics"]["loss"] == pytest.approx(best_on_test, rel=1e-5)
    assert not list(run.path.glob(".best*"))
    return run


def check_synchronous(run):
    assert run.summary["steps"] == run.summary["best"]["step"] + 30
    assert {line["test_rank"] for line in run.metrics} == {4 / 7}, "worker 1 evaluates four of the seven samples"


@pytest.mark.in_ci("persyn", "gosgd")
@pytest.mark.parametrize("method", METHODS)
def test_every_method_saves_best_weights_and_stops_early(method):
    run = train(method, f"run.eval_at_start={method != 'balanced_sync'}")
    if method in SYNCHRONOUS:
        check_synchronous(run)


@pytest.mark.in_ci("downpour")
@pytest.mark.parametrize("method", ["persyn", "balanced_sync", "gosgd", "async_diloco", "downpour"])
def test_early_stopping_stops_all_hosts(job, method):
    if method not in ("persyn", "downpour") and why_no_nixl():
        pytest.skip(why_no_nixl())
    with contextlib.ExitStack() as stack:
        hosts = Cluster(job, 2)
        stack.callback(hosts.end)
        hosts.start_all("job.yaml", f"exchange={METHODS[method]}")
        assert hosts.ended() == [0, 0], hosts.errors(0) + hosts.errors(1)
    run = checked_run()
    if method in SYNCHRONOUS:
        check_synchronous(run)


@pytest.mark.in_ci("balanced_sync-1")
@pytest.mark.parametrize(("method", "rank"), [("persyn", 1), ("balanced_sync", 1), ("balanced_sync", 0), ("gosgd", 0)])
def test_early_stopping_survives_worker_kill_during_evaluation(job, method, rank):
    run = train(method, f"task.kill=[{rank}, {50 if method in SYNCHRONOUS else 1}]", "run.checkpoint_every=20")
    assert (job / "killed").exists()
    if rank == 1:
        assert run.summary["steps"] == run.summary["best"]["step"] + 30


@pytest.mark.in_ci("model.*")
@pytest.mark.parametrize("override", ["model.personal=true", "data.differs=true"])
def test_evaluation_is_not_sharded_if_worker_models_or_data_differ(override):
    assert {line["test_rank"] for line in train("persyn", override, ALLOW_DIFFERENT).metrics} == {0}


def test_a_job_with_different_test_sets_is_stopped(job, capfd):
    assert main(["train", "job.yaml", "data.differs=true", "run.dir=run"]) == 2
    assert "or pool them with data.partition.name=own" in capfd.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["persyn", "gosgd"])
def test_job_with_fsdp_sharded_workers_stops_early(method):
    train(method, "train.shard=2")


def test_an_asynchronous_worker_finishes_while_another_one_evaluates():
    last_checkpoint = "run/checkpoints/worker-1/step-000000200.safetensors"
    length = "train={steps: 200, stop: each}"
    assert main(["train", "job.yaml", length, f"task.wait_for={last_checkpoint}", "run.dir=run"]) == 0
    assert gosgd.open_run("run").metrics[0]["test_rank"] == 0


@pytest.mark.in_ci("gosgd")
@pytest.mark.parametrize("method", ["gosgd", "downpour", "persyn"])
def test_early_stopping_is_reproducible_in_simulated_time(job, method):
    results = []
    for attempt in ("first", "second"):
        summary = train(method, "simulate={step_time: 0.1, jitter: 0.3}").summary
        results.append([summary[key] for key in ("best", "loss", "steps_total", "simulated_seconds")])
        (job / "run").rename(attempt)
    assert results[0] == results[1]


@pytest.mark.nightly
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.parametrize("method", ["gosgd", "balanced_sync"])
def test_each_host_of_an_elastic_job_stops_early_with_a_best_model(host, address, method):
    first, second = host("a"), host("b")
    monitor = "train={steps: 1000000, monitor: {metric: accuracy, patience: 60}}"
    first.begin(address, "--workers", "1", f"exchange={METHODS[method]}", monitor, "run.eval_every=10")
    first.trains((0, 0))
    second.start("train", "--join", address)
    second.trains((1, 0))
    for one in (first, second):
        (one.folder / "slowly").unlink()
    for one in (first, second):
        one.ends()
        assert one.summary()["stopped_early"]
        best = max(line["test_accuracy"] for line in gosgd.open_run(one.run).metrics)
        assert one.summary()["best"]["metrics"]["accuracy"] == best


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["gosgd", "persyn"])
def test_the_best_model_survives_a_kill_of_the_whole_job(job, method):
    options = [f"exchange={METHODS[method]}", "run.dir=run", "run.checkpoint_every=100"]
    with started(job, "train", "job.yaml", *options, "train.monitor.patience=null"):
        until(lambda: len(read_lines(job / "run/metrics.jsonl")) > 30)
        kill_all(processes(job))
    saved = (job / "run/best/model.safetensors").read_bytes()
    train(method, "--resume=auto")
    assert (job / "run/best/model.safetensors").read_bytes() == saved


@pytest.mark.in_ci("persyn-1-30-2")
@pytest.mark.parametrize(("rank", "step", "seconds"), [(0, 30, 0), (1, 30, 2), (0, 60, 2), (1, 60, 0)])
@pytest.mark.parametrize("method", ["persyn", "fully_sync", "easgd", "matrix", "balanced_sync"])
def test_evaluation_due_at_shutdown_counts_toward_early_stopping(job, method, rank, step, seconds):
    rank = "all" if method == "balanced_sync" else rank  # with balanced_sync, the other workers would continue
    stop = [f"task.stop=[{rank}, {step}, {seconds}]", "run.grace_s=10", "data.eval_batch_size=1"]
    main(["train", "job.yaml", f"exchange={METHODS[method]}", "run.dir=run", *stop])
    assert list(job.glob("stopped-*"))
    run = train(method, *stop, "--resume=auto")
    assert run.summary["steps"] == run.summary["best"]["step"] + 30
    assert [line["step"] for line in run.metrics[:-1]] == list(range(10, run.summary["steps"] + 1, 10))
