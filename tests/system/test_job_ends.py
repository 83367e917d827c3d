"""A job ends by itself if a process is frozen, and stops if it loses its run directory."""

import contextlib
import os
import shutil
import signal
import subprocess

import pytest
from support.cluster_of_hosts import Cluster
from support.commands import gosgd, main
from support.hosts import why_no_nixl
from support.launching import PARTS, job_directories, pid_of, processes, start_torchrun, started, steps_made, until
from support.run_files import lines, summary_of
from support.small_disk import disk

from benchmarks.common.network_namespaces import network, why_none

TRAIN = ("train", "own.yaml", "run.dir=run", "run.eval_every=0")
LAST_STEP_OF_RANK_1 = """

class Late(nn.Linear):
    def __init__(self, shape, classes, how):
        super().__init__(shape[0], classes)
        self.how, self.calls = how, 0

    def forward(self, x):
        self.calls += os.environ.get("RANK") == "1"
        if self.calls == 3 and not (HERE / "late").exists():
            (HERE / "late").touch()
            end = time.monotonic() + 4
            while self.how == "blocked" or time.monotonic() < end:
                time.sleep(0.5) if self.how == "blocked" else sum(range(1000))
        return super().forward(x)
"""
WIDE = """

def wide():
    return nn.Sequential(nn.Linear(4, 100_000), nn.Linear(100_000, 2))
"""
GIVES_UP_SOON = """
from gosgd.gossip.communication.parameter_server import client
from gosgd.launch.rendezvous import relay

client.RENDEZVOUS_TIMEOUT_S, relay.LEASE_S = 5.0, 3.0
"""
IMPATIENT = """
from gosgd.launch.supervisor import unresponsive

unresponsive.WAIT_S = 2.0
"""


def impatient(arguments):
    from gosgd.launch.supervisor import unresponsive

    unresponsive.WAIT_S = 2.0
    return gosgd(arguments)


def finish(job, launcher):
    err = launcher.communicate()[1]
    assert launcher.returncode == 0, err
    until(lambda: not processes(job))
    assert job_directories() == []
    assert (job / "run/final/model.safetensors").exists()
    assert not summary_of(job)["interrupted"]
    return err


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "downpour", "easgd, mode: async", "p2p", "async_diloco", "none"])
@pytest.mark.in_ci("gosgd")
def test_the_launcher_kills_a_frozen_worker_and_the_summary_names_it(job, method):
    (job / "slowly").touch()
    with started(job, *TRAIN, f"exchange={{method: {method}}}", "train.steps=100", program=impatient) as launcher:
        until(lambda: steps_made(1) > 3)
        os.kill(pid_of(job, 1), signal.SIGSTOP)
        (job / "slowly").unlink()
        assert "worker 1 has been unresponsive for 2 s" in finish(job, launcher)
    assert summary_of(job)["unresponsive_workers"] == [1]


@pytest.mark.slow
@pytest.mark.nightly
def test_the_launcher_restarts_a_frozen_server(job):
    (job / "slowly").touch()
    with started(job, *TRAIN, "exchange={method: downpour}", "train.steps=100", program=impatient) as launcher:
        until(lambda: steps_made(1) > 3)
        os.kill(int((job / "run/server/pid").read_text()), signal.SIGSTOP)
        (job / "slowly").unlink()
        assert "the server has been unresponsive" in finish(job, launcher)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize(("how", "killed"), [("blocked", [1]), ("computing", None)])
def test_a_late_worker_is_killed_only_if_it_does_not_compute(job, how, killed):
    (job / "parts.py").write_text(PARTS + LAST_STEP_OF_RANK_1)
    (job / "slowly").touch()
    model = f"model={{name: 'parts:Late', how: {how}}}"
    with started(job, *TRAIN, model, "train.steps=15", program=impatient) as launcher:
        finish(job, launcher)
    assert summary_of(job).get("unresponsive_workers") == killed


@pytest.mark.slow
@pytest.mark.nightly
def test_a_frozen_downpour_worker_is_killed_under_torchrun(job):
    (job / "parts.py").write_text(PARTS + IMPATIENT)
    (job / "slowly").touch()
    with start_torchrun(job, "-m", "gosgd", *TRAIN, "exchange={method: downpour}", "train.steps=100") as launcher:
        until(lambda: steps_made(1) > 3)
        os.kill(pid_of(job, 1), signal.SIGSTOP)
        (job / "slowly").unlink()
        finish(job, launcher)
    assert summary_of(job)["unresponsive_workers"] == [1]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["frozen", "blocked"])
@pytest.mark.parametrize("method", ["downpour", "easgd, mode: async", "gosgd"])
@pytest.mark.in_ci("downpour-blocked")
def test_a_job_ends_although_the_only_worker_of_another_host_is_unresponsive(job, method, how):
    if method == "gosgd" and why_no_nixl():
        pytest.skip(why_no_nixl())
    (job / "parts.py").write_text(PARTS + LAST_STEP_OF_RANK_1 + IMPATIENT)
    (job / "slowly").touch()
    model = "model={name: 'parts:Late', how: blocked}"
    with contextlib.ExitStack() as stack:
        hosts = Cluster(job, 2)
        stack.callback(hosts.end)
        hosts.start_all("own.yaml", model, f"exchange={{method: {method}}}", "train.steps=60", "run.eval_every=0")
        until((job / "late").exists)
        if how == "frozen":
            os.kill(pid_of(job, 1), signal.SIGSTOP)
        assert hosts.ended() == [0, 0], hosts.errors(0) + hosts.errors(1)
    summary = summary_of(job)
    assert (summary["unresponsive_workers"], summary["interrupted"]) == ([1], False)
    assert summary["steps"] >= 60


@pytest.mark.slow
@pytest.mark.nightly
def test_a_worker_that_is_busy_with_a_slow_link_is_not_unresponsive(job):
    """The second host needs three times the wait for each push."""
    if reason := why_none():
        pytest.skip(reason)
    (job / "parts.py").write_text(PARTS + IMPATIENT + WIDE)
    with network(2) as net, contextlib.ExitStack() as stack:
        net.limit(0, 4, queue_ms=50, also_received=True)
        hosts = Cluster(job, 2, net)
        stack.callback(hosts.end)
        options = (
            "model={name: 'parts:wide'}",
            "exchange={method: downpour, n_push: 1, n_fetch: 9}",
            "optimizer.lr=1e-6",
        )
        hosts.start_all("own.yaml", *options, "train={steps: 2, stop: each}", "run.eval_every=0")
        assert hosts.ended() == [0, 0], hosts.errors(0) + hosts.errors(1)
    assert not (job / "run/events.jsonl").exists(), lines(job / "run/events.jsonl")


@pytest.mark.slow
@pytest.mark.nightly
def test_a_host_gives_up_without_restarts_if_the_host_of_the_server_is_lost(job):
    (job / "parts.py").write_text(PARTS + GIVES_UP_SOON)
    (job / "slowly").touch()
    with contextlib.ExitStack() as stack:
        hosts = Cluster(job, 2)
        stack.callback(hosts.end)
        hosts.start_all("own.yaml", "exchange={method: downpour}")
        until((job / "run/workers/1/metrics.jsonl").exists)
        until(lambda: lines(job / "run/workers/1/metrics.jsonl"))
        hosts.kill(0)
        assert hosts.ended() == [1]
        assert "the host of the parameter server is lost" in hosts.errors(1)
    assert [line["event"] for line in lines(job / "run/events.jsonl")] == ["failure"]


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "downpour", "persyn"])
@pytest.mark.in_ci("downpour")
def test_a_job_whose_directory_was_replaced_leaves_the_new_one_alone(job, method):
    """Only the workers wake up at first, so they must notice by themselves."""
    (job / "slowly").touch()
    options = f"exchange={{method: {method}}}", "train.steps=60", "run.checkpoint_every=1"
    with started(job, *TRAIN, *options) as launcher:
        until(lambda: steps_made(1) > 3)
        workers, everybody = [pid_of(job, rank) for rank in range(2)], processes(job)
        for pid in everybody:
            os.kill(pid, signal.SIGSTOP)
        shutil.rmtree(job / "run")
        assert main([*TRAIN, "train.steps=2", "--workers=1"]) == 0
        of_new_job = contents(job / "run")
        for pid in set(everybody) - {launcher.pid}:
            os.kill(pid, signal.SIGCONT)
        until(lambda: not set(workers) & set(processes(job)))
        launcher.send_signal(signal.SIGCONT)
        err = launcher.communicate()[1]
    assert launcher.returncode == 2
    assert f"the run directory {job / 'run'} was replaced while the job was running" in err
    assert contents(job / "run") == of_new_job


@pytest.mark.slow
@pytest.mark.nightly
def test_workers_under_torchrun_stop_if_their_directory_is_deleted(job):
    (job / "slowly").touch()
    with start_torchrun(job, "-m", "gosgd", *TRAIN, "exchange={method: persyn}") as launcher:
        until(lambda: steps_made(1) > 3)
        (job / "run").rename(job / "elsewhere")
        assert "was deleted or moved while the job was running" in launcher.communicate()[1]
    assert launcher.returncode
    assert not (job / "run").exists()


@pytest.mark.slow
@pytest.mark.nightly
def test_a_job_says_that_its_directory_has_become_read_only(job):
    (job / "slowly").touch()
    with disk(kibibytes=5000) as folder, started(job, *TRAIN, f"run.dir={folder}/run") as launcher:
        until(lambda: steps_made(1) > 3)
        for command in (["--bind", folder / "run"], ["-o", "remount,bind,ro"]):
            subprocess.run(["mount", *command, folder / "run"], check=True)
        try:
            assert "has become read-only" in launcher.communicate()[1]
        finally:
            subprocess.run(["umount", folder / "run"], check=True)
    assert launcher.returncode == 2
