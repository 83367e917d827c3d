"""Preemption signals: workers save a checkpoint and exit with code 0, and the next job resumes."""

import contextlib
import json
import os
import re
import signal
from pathlib import Path

import pytest
from support.commands import under_nohup, with_endless_imports
from support.launching import (
    PARTS,
    block_batches,
    job_directories,
    meanwhile,
    pid_of,
    processes,
    signal_is,
    start_torchrun,
    started,
    steps_made,
    until,
)
from support.remote_objects import process_state

from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor import fork_server, interruption, supervisor

SLOW = ("train.steps=1500", "exchange={method: persyn, tau: 50}")


def saved(job) -> list[int]:
    """Return the step of each worker's newest checkpoint."""
    folders = [job / "run" / "checkpoints" / f"worker-{rank}" for rank in range(2)]
    return [int(sorted(folder.iterdir())[-1].stem.removeprefix("step-")) for folder in folders]


def test_preemption_signal_checkpoints_all_workers_and_exits_0(job):
    """Run under nohup, so that SIGHUP must be ignored."""
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", *SLOW, f"run.dir={job}/run", program=under_nohup) as process:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        process.send_signal(signal.SIGHUP)
        at = steps_made(0)
        until(lambda: steps_made(0) > at + 5)
        process.send_signal(signal.SIGUSR2)
        out, err = process.communicate()
        assert processes(job) == []
    assert (process.returncode, out) == (0, "")
    assert re.search(
        r"^gosgd: interrupted after step \d+; continue with --resume auto \(run directory ", err, re.MULTILINE
    )
    assert job_directories() == []
    one, other = saved(job)
    assert one == other > 20


@pytest.mark.slow
def test_workers_checkpoint_when_logout_sends_two_signals_to_every_process(job):
    """systemd sends SIGTERM and SIGHUP at logout and before a reboot.

    The DataLoader workers and the parameter server must survive them, because the workers need both to finish a step.
    """
    (job / "slowly").touch()
    options = ("exchange={method: downpour}", "train.steps=1500", "data.loader_workers=1", f"run.dir={job}/run")
    with started(job, "train", "own.yaml", *options) as process:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        session = processes(job)
        for pid in session:
            for number in (signal.SIGTERM, signal.SIGHUP):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        _, err = process.communicate()
        until(lambda: not processes(job))
    assert "gosgd: interrupted after step " in err
    assert "before it had saved" not in err
    assert min(saved(job)) > 20
    assert job_directories() == []


def test_second_sigterm_force_kills_workers_only_after_debounce_interval(job, monkeypatch, capsys):
    """Shells and systemd may send two signals at once, which must count as one."""
    polls, poll = [], supervisor.WorkerProcess.poll

    def counted(process):
        polls.append(process.rank)
        return poll(process)

    def signal_the_launcher() -> None:
        until(lambda: steps_made(0) > 5)
        block_batches(job, workers=1)
        worker = pid_of(job, 0)
        for _ in range(2):
            os.kill(os.getpid(), signal.SIGTERM)
            enough = len(polls) + 5  # by then, the launcher has handled the signal and is waiting for the worker
            until(lambda enough=enough: len(polls) > enough or process_state(worker) in ("", "Z"))
            assert process_state(worker) not in ("", "Z")
        monkeypatch.setattr(interruption, "_SIGNAL_DEBOUNCE_S", 0.0)
        os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(supervisor.WorkerProcess, "poll", counted)
    monkeypatch.setattr(interruption, "_SIGNAL_DEBOUNCE_S", 600.0)
    plan = make_plan(read_run_config("own.yaml", ["run.workers=1", "run.grace_s=600", f"run.dir={job}/run"]), "never")
    (job / "slowly").touch()
    with fork_server.ForkServer() as server, meanwhile(signal_the_launcher):
        assert supervisor.Supervisor(plan, server).run() == 128 + signal.SIGTERM
    assert "worker 0: killed after " in capsys.readouterr().err
    assert job_directories() == []


def test_ctrl_c_before_workers_start_leaves_no_run_directory(job):
    with started(job, "train", "own.yaml", f"run.dir={job}/run", program=with_endless_imports) as process:
        until(lambda: signal_is(process.pid, "SigCgt", signal.SIGUSR2))
        process.send_signal(signal.SIGINT)
        out, err = process.communicate()
    assert (process.returncode, out, err) == (130, "", "gosgd: interrupted before any worker was started\n")
    assert not (job / "run").exists()


@pytest.mark.slow
def test_signal_to_one_worker_shuts_down_collective_job_gracefully(job):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", *SLOW, f"run.dir={job}/run") as process:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        os.kill(pid_of(job, 1), signal.SIGUSR2)
        _, err = process.communicate()
    assert process.returncode == 0, err
    assert "gosgd: stopped after step " in err
    assert len({*saved(job)}) == 1


@pytest.mark.slow
def test_job_completes_if_worker_is_terminated_during_startup(job, monkeypatch):
    monkeypatch.setenv(fork_server.START_METHOD_ENV, "spawn")  # forked workers start too quickly for this test
    given = ["exchange={method: easgd, mode: async}", "train.steps=100", f"run.dir={job}/run"]
    with started(job, "train", "own.yaml", *given) as process:
        second = until(lambda: (job / "run" / "workers" / "1" / "pid").exists() and pid_of(job, 1))
        until(lambda: signal_is(second, "SigBlk", signal.SIGTERM))  # a worker blocks SIGTERM during its imports
        os.kill(second, signal.SIGTERM)
        _, err = process.communicate()
    assert process.returncode == 0, err
    assert "worker 1 left" in err
    assert json.loads((job / "run" / "final" / "summary.json").read_text())["accuracy"] > 0.8
    assert job_directories() == []


@pytest.mark.slow
def test_failed_final_checkpoint_is_reported_with_worker_rank(job):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", f"run.dir={job}/run") as process:
        until(lambda: steps_made(0) > 5 and steps_made(1) > 5)
        (job / "run" / "checkpoints" / "worker-0").touch()  # no folder can be created there, as on a full disk
        process.send_signal(signal.SIGTERM)
        _, err = process.communicate()
    assert process.returncode == 128 + signal.SIGTERM
    assert re.findall(r"worker (\d) failed with exit code 74 before it had saved", err) == ["0"]


@pytest.mark.slow
def test_worker_exceeding_grace_period_is_killed_and_reported(job):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", "run.grace_s=1", f"run.dir={job}/run") as process:
        until(lambda: steps_made(0) > 5 and steps_made(1) > 5)
        block_batches(job)
        process.send_signal(signal.SIGTERM)
        _, err = process.communicate()
    assert process.returncode == 128 + signal.SIGTERM
    assert "worker 0, worker 1: killed after not exiting within run.grace_s = 1 s" in err
    assert job_directories() == []


@pytest.mark.slow
def test_torchrun_workers_restart_individually_and_checkpoint_on_signal(job):
    """The workers do not wait for each other. They are signalled directly, because torchrun does not handle SIGUSR2."""
    (job / "slowly").touch()
    with start_torchrun(job, "-m", "gosgd", "train", "own.yaml", "train.steps=1500", f"run.dir={job}/run") as process:
        try:
            until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
            os.kill(pid_of(job, 0), signal.SIGKILL)
            until(lambda: steps_made(0, generation=1) > 20)
            first = pid_of(job, 0)
            os.kill(first, signal.SIGUSR2)
            until(lambda: first not in processes(job))
            before = steps_made(1)
            until(lambda: steps_made(1) > before)
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            os.kill(int(children[-1]), signal.SIGUSR2)  # torchrun's child forwards the signal to the supervisor
            out, err = process.communicate()
        finally:
            process.kill()
    assert (process.returncode, out) == (0, ""), err
    assert all(step > 20 for step in saved(job))
    assert job_directories() == []


STATELESS = """

class Stateless(torch.optim.SGD):
    def state_dict(self):
        raise RuntimeError("no state")
"""


@pytest.mark.slow
def test_worker_failure_during_shutdown_checkpoint_gives_nonzero_exit_code(job):
    (job / "parts.py").write_text(PARTS + STATELESS)
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", "optimizer={name: 'parts:Stateless', lr: 0.1}") as process:
        until(lambda: steps_made(0) > 5 and steps_made(1) > 5)
        process.send_signal(signal.SIGTERM)
        _, err = process.communicate()
    assert process.returncode == 128 + signal.SIGTERM
    assert "gosgd: worker 0 failed with exit code 1 before it had saved a checkpoint, see its log\n" in err
