"""All workers restart together: from checkpoints, or with gossip on several hosts from published weights."""

import contextlib
import os
import re
import signal

import pytest
from support.cluster_of_hosts import Cluster
from support.commands import main
from support.hosts import why_no_nixl
from support.launching import (
    PARTS,
    job_directories,
    kill_all,
    meanwhile,
    pid_of,
    processes,
    steps_made,
    under_torchrun,
    until,
)
from support.remote_objects import in_new_process, reaped
from support.run_files import lines, summary_of

from gosgd.configs import dump
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.trainers.run_files.run_directory import RunDirectory, read_last_line, read_lines

OPTIONS = ("train.steps=300", "run.checkpoint_every=10", "run.eval_every=0")
FULLY_SYNC, EASGD = "exchange={method: fully_sync}", "exchange={method: easgd, tau: 4}"


def check_result(job) -> None:
    """Check that the run is complete, has learned, and has left no processes or shared memory."""
    summary = summary_of(job)
    assert (summary["workers"], summary["steps"], summary["interrupted"]) == (2, 300, False)
    assert summary["accuracy"] > 0.8
    until(lambda: not processes(job))
    assert job_directories() == []


def have_saved_step_20() -> bool:
    """Return whether the checkpoints of step 20 are complete, which they are once the next checkpoint has begun."""
    return steps_made(0) > 30 and steps_made(1) > 30


def resumed_steps(job, attempt: str) -> list[int]:
    """Return the steps from which the workers resumed, according to the logs that match `attempt`."""
    logs = (job / "run" / "logs").glob(attempt)
    return [int(step) for log in logs for step in re.findall(r"resumes from step (\d+) of worker", log.read_text())]


@pytest.mark.slow
def test_collective_job_restarts_from_newest_common_checkpoint(job, capsys):
    def kill() -> None:
        until(have_saved_step_20)
        os.kill(pid_of(job, 1), signal.SIGKILL)
        until(lambda: len(list((job / "run" / "logs" / "worker-0").iterdir())) == 2)
        (job / "slowly").unlink()

    (job / "slowly").touch()
    with meanwhile(kill):
        assert main(["train", "own.yaml", EASGD, *OPTIONS, f"run.dir={job}/run"]) == 0
    err = capsys.readouterr().err
    said = re.search(r"worker 1 was killed by SIGKILL; all workers restart from step (\d+), restart 1 of 3\n", err)
    assert said, err
    assert int(said[1]) >= 20
    assert resumed_steps(job, "worker-*/attempt-1/stderr.log") == [int(said[1])] * 2
    events = [(event["event"], event["worker"], event["attempt"]) for event in lines(job / "run" / "events.jsonl")]
    if ("failure", 0, 0) in events:  # worker 0 may fail too, before the launcher restarts it
        events.remove(("failure", 0, 0))
    assert events == [("failure", 1, 0), ("restart_all", 1, 0), ("restart", 0, 1), ("restart", 1, 1)]
    check_result(job)


def test_run_directory_stays_locked_during_full_restart(job):
    plan = make_plan(read_run_config("own.yaml", [f"run.dir={job}/run"]), "never")
    membership = JobMembership(plan)
    with reaped([in_new_process(RunDirectory, job / "run")]) as (other,):
        other.answer()
        for _ in range(2):
            membership.enter()
            membership.leave()
            assert other.ask("locked")
        plan.directory.release()
        assert not other.ask("locked")


@pytest.mark.slow
def test_torchrun_restart_resumes_from_newest_common_checkpoint(job):
    """Kill rank 0, which created the shared memory and the process group."""

    def kill() -> None:
        until(have_saved_step_20)
        os.kill(pid_of(job, 0), signal.SIGKILL)
        (job / "slowly").unlink()

    # Use the config of another run, whose files must stay unchanged.
    earlier = {"config.resolved.yaml": dump(read_run_config("own.yaml", []).config), "env.json": '{"job": 0}'}
    (job / "earlier").mkdir()
    for name, text in earlier.items():
        (job / "earlier" / name).write_text(text)
    (job / "run").mkdir()
    (job / "runs").mkdir()
    (job / "runs" / "own").symlink_to(job / "run")
    (job / "slowly").touch()
    with meanwhile(kill):
        _, said = under_torchrun(
            *("earlier/config.resolved.yaml", FULLY_SYNC, *OPTIONS),
            options=["--max-restarts=1", "--monitor-interval=0.1"],
        )
    assert {path.name: path.read_text() for path in (job / "earlier").iterdir()} == earlier
    steps = [int(step) for step in re.findall(r"resumes from step (\d+) of worker", said)]
    assert len(steps) == 2, said
    assert len({*steps}) == 1
    assert steps[0] >= 20
    assert read_run_config("run/config.resolved.yaml", []).config.run.dir is None, "the run can be moved"
    check_result(job)


@pytest.mark.slow
def test_a_gossip_job_whose_workers_all_die_continues_near_its_last_checkpoint(job):
    def kill() -> None:
        until(lambda: steps_made(0) > 40 and steps_made(1) > 40)
        kill_all([pid_of(job, rank) for rank in range(2)])
        # A worker may be restarted alone first, if the launcher notices its failure before the other one.
        until(lambda: len(resumed_steps(job, "worker-*/attempt-*/stderr.log")) >= 2)
        (job / "slowly").unlink()

    (job / "slowly").touch()
    with meanwhile(kill):
        assert main(["train", "own.yaml", *OPTIONS, "run.log_every=1", f"run.dir={job}/run"]) == 0
    failures = [event for event in lines(job / "run" / "events.jsonl") if event["event"] == "restart_all"]
    killed = failures[0]["time"]
    metrics = lines(job / "run" / "workers" / "0" / "metrics.jsonl")
    assert next(line["job_step"] for line in metrics if line["time"] > killed) > 20
    check_result(job)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
def test_gossip_workers_on_several_hosts_continue_from_a_checkpoint_after_the_last_evaluation(job):
    metrics = job / "run" / "workers" / "0" / "metrics.jsonl"
    with contextlib.ExitStack() as stack:
        hosts = Cluster(job, 2)
        stack.callback(hosts.end)
        hurried = "optimizer={name: 'support.frequent_checkpoints:HurriedSGD', lr: 0.1}"
        hosts.start_all("small.yaml", hurried, "train.steps=1000000", "run.eval_every=300", "run.log_every=1")
        until(lambda: read_last_line(metrics).get("job_step", 0) > 360)
        for pid in [pid_of(job, rank) for rank in range(2)]:
            os.kill(pid, signal.SIGKILL)
        killed_at = read_last_line(metrics)["job_step"]
        until(lambda: sum("averaged_steps" in line for line in read_lines(metrics)) == 2)
    _, restarted = (line for line in read_lines(metrics) if "averaged_steps" in line)
    assert restarted["job_step"] > killed_at - 40


FORGETFUL = """

class Forgetful(torch.optim.SGD):
    def load_state_dict(self, state):
        if not (HERE / "remembers").exists():
            (HERE / "remembers").touch()
            raise RuntimeError("cannot load the state")
        super().load_state_dict(state)
"""


@pytest.mark.slow
def test_a_worker_that_fails_while_it_resumes_still_continues_from_its_checkpoint(job):
    (job / "parts.py").write_text(PARTS + FORGETFUL)
    command = ["train", "own.yaml", "optimizer={name: 'parts:Forgetful', lr: 0.1}", f"run.dir={job}/run", "--workers=1"]
    assert main([*command, "train.steps=40"]) == 0
    assert main([*command, "train.steps=60", "--resume", "auto"]) == 0
    assert (job / "run" / "logs" / "worker-0" / "attempt-1").exists()
    steps = [line["job_step"] for line in lines(job / "run" / "workers" / "0" / "metrics.jsonl")]
    assert steps == sorted(steps) and steps[-1] == 60
