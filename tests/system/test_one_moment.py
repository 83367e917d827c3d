"""Whatever is killed and when, the final model holds each sample and the steps that the summary reports."""

import contextlib
import itertools
import json
import os
import random
import signal

import pytest
from safetensors.torch import load_file
from support.cluster_of_hosts import Cluster
from support.commands import main
from support.counted_samples import BATCH_SIZE
from support.hosts import why_no_nixl
from support.launching import kill_all, processes, start_torchrun, started, until
from support.run_files import lines, summary_of

STEPS, PERIOD = 120, 10
METHODS = {
    "gosgd": {"method": "gosgd", "rho": 0.3},
    "persyn": {"method": "persyn", "tau": 4},
    "easgd": {"method": "easgd", "mode": "async", "tau": 4, "snapshot_s": 0.05},
    "downpour": {"method": "downpour", "n_push": PERIOD, "n_fetch": PERIOD, "snapshot_s": 0.05},
    "fully_sync": {"method": "fully_sync"},
}
CASES = [
    "-".join(case)
    for case in itertools.product(METHODS, ["builtin", "loop"], ["worker", "workers", "server", "job"])
    if case[2] != "server" or "snapshot_s" in METHODS[case[0]]
]
SEEDS = range(int(os.environ.get("GOSGD_TEST_SEEDS", "1")))


def write_job(folder, method, kind, workers, checkpoint_every):
    size, parts = STEPS * workers * BATCH_SIZE, "support.counted_samples:"
    config = {"loop": {"name": f"{parts}loop", "size": size}}
    if kind == "builtin":
        config = {
            "data": {"name": f"{parts}data", "size": size, "batch_size": BATCH_SIZE},
            "model": {"name": f"{parts}Counter", "size": size},
            "task": {"name": f"{parts}Count"},
            "optimizer": {"name": "sgd", "lr": 1.0},
        }
    run = {"dir": "run", "workers": workers, "checkpoint_every": checkpoint_every, "tensorboard": False}
    config |= {"name": "job", "exchange": METHODS[method], "train": {"epochs": 1}, "run": run}
    (folder / "job.yaml").write_text(json.dumps(config))


def kill(folder, victim, rank):
    if victim == "job":
        kill_all(processes(folder))
        return
    pattern = {"worker": f"workers/{rank}/pid", "workers": "workers/*/pid", "server": "server/pid"}[victim]
    pids = [int(path.read_text()) for path in (folder / "run").glob(pattern)]
    for number, pid in itertools.product((signal.SIGSTOP, signal.SIGKILL), pids):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", CASES)
@pytest.mark.in_ci("downpour-loop-job-0", "gosgd-builtin-workers-0", "downpour-builtin-worker-0")
def test_the_final_model_has_each_sample_and_the_reported_steps_after_a_kill(job, case, seed):
    method, kind, victim = case.split("-")
    chance = random.Random(f"{case} {seed}")
    workers, checkpoint_every = chance.randint(2, 3), chance.choice(["auto", 25, 40])
    moment = chance.randint(5, STEPS * workers * 9 // 10)
    write_job(job, method, kind, workers, checkpoint_every)
    (job / "steps").touch()
    with started(job, "train", "job.yaml") as launcher:
        until(lambda: (job / "steps").stat().st_size >= moment or launcher.poll() is not None)
        kill(job, victim, chance.randrange(workers))
        err = launcher.communicate()[1]
    assert (main(["train", "job.yaml", "--resume", "auto"]) if victim == "job" else launcher.returncode) == 0, err
    print(f"{case} {seed}: {workers} workers, every {checkpoint_every}, killed at {moment}")
    check_final_model(job, method, workers, victim)


def wait_for_steps(folder, steps):
    until(lambda: (folder / "steps").exists() and (folder / "steps").stat().st_size >= steps)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["gosgd-workers", "downpour-worker", "downpour-workers", "easgd-server"])
@pytest.mark.in_ci("gosgd-workers")
def test_torchrun_on_one_node_recovers_as_the_launcher_does(job, case):
    method, victim = case.split("-")
    write_job(job, method, "loop", 2, 25)
    with start_torchrun(job, "-m", "gosgd", "train", "job.yaml") as launcher:
        wait_for_steps(job, STEPS)
        kill(job, victim, 1)
        err = launcher.communicate()[1]
    assert launcher.returncode == 0, err
    assert ("restart_all" in {line["event"] for line in lines(job / "run/events.jsonl")}) == (method == "gosgd")
    check_final_model(job, method, 2, victim)


@pytest.fixture
def two_hosts(job):
    hosts = Cluster(job, 2)
    yield hosts
    hosts.end()


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
def test_the_summary_says_that_several_hosts_have_restarted_from_a_snapshot(job, two_hosts):
    write_job(job, "gosgd", "loop", 2, 25)
    two_hosts.start_all("job.yaml", "train.epochs=3")
    wait_for_steps(job, 2 * STEPS)
    kill(job, "workers", 0)
    assert two_hosts.ended() == [0, 0], two_hosts.errors(0) + two_hosts.errors(1)
    (step,) = summary_of(job)["snapshot_restarts"]
    assert 25 <= step < 3 * STEPS


@pytest.mark.slow
@pytest.mark.nightly
def test_the_summary_counts_the_lost_steps_that_nobody_repeats(job):
    write_job(job, "downpour", "loop", 2, 25)
    with started(job, "train", "job.yaml", "train.stop=each", "exchange.n_push=1000") as launcher:
        wait_for_steps(job, STEPS)
        kill(job, "worker", 1)
        assert launcher.wait() == 0
    model, summary = load_file(job / "run/final/model.safetensors"), summary_of(job)
    assert summary["lost_steps"] > 0
    assert summary["steps_total"] - summary["lost_steps"] == round(2 * model["clock"].item())


@pytest.mark.slow
@pytest.mark.nightly
def test_the_summary_names_a_worker_whose_checkpoint_was_too_old(job):
    write_job(job, "gosgd", "loop", 2, 25)
    assert main(["train", "job.yaml"]) == 0
    assert "stale_workers" not in summary_of(job)
    max((job / "run/checkpoints/worker-1").glob("step-*")).unlink()
    assert main(["train", "job.yaml", "train.epochs=1.2", "--resume", "auto"]) == 0
    assert summary_of(job)["stale_workers"] == [1]


STAGGERED = """
from support import counted_samples

from gosgd.trainers.worker import checkpoint_timer


def loop(worker, size):
    counted_samples.checkpoint_timer = type("Unused", (), {})
    checkpoint_timer.FIRST_CHECKPOINT_S = 1000.0 if worker.rank else 0.3
    checkpoint_timer.save_interval_s = lambda *_: 1000.0
    counted_samples.loop(worker, size)
"""


@pytest.mark.slow
@pytest.mark.nightly
def test_a_host_saves_a_checkpoint_when_another_one_does(job, two_hosts):
    """Only the clock of the first host makes a checkpoint due."""
    write_job(job, "downpour", "loop", 2, "auto")
    (job / "staggered.py").write_text(STAGGERED)
    two_hosts.start_all("job.yaml", "loop.name=staggered:loop", "train.epochs=1000")
    until(lambda: len([*job.glob("run/checkpoints/worker-*/step-*")]) == 2)


def check_final_model(job, method, workers, victim):
    model, summary = load_file(job / "run/final/model.safetensors"), summary_of(job)
    missing, clock = int((model["samples"] == 0).sum()), model["clock"].item()
    assert STEPS <= summary["steps"] <= STEPS + 1
    if method in ("persyn", "fully_sync"):
        assert (model["samples"] * workers).round().eq(1).all()
        assert clock == pytest.approx(STEPS)
    elif method == "downpour":
        counts = (model["samples"] * workers).round()
        assert missing == 0
        assert counts.sum() - len(counts) <= (PERIOD + 2) * workers * BATCH_SIZE
        assert STEPS - 0.01 <= clock <= STEPS + PERIOD + 2
    else:  # the weights average the workers' updates, and EASGD's central ones never get a worker's very last steps
        assert missing <= (method == "easgd") * workers * BATCH_SIZE * METHODS["easgd"]["tau"]
        # While a worker is down, the others' steps count for more in the average.
        expected = STEPS * workers / (workers + (method == "easgd"))  # the central weights are one more to move
        assert 0.9 * expected <= clock <= (workers if victim.startswith("worker") else 1.15) * expected
