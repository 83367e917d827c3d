"""Jobs that end or restart after signals, failures and user errors."""

import os
import re
import signal
import time
from pathlib import Path

import pytest
from support.commands import main
from support.launching import block_batches, job_directories, meanwhile, pid_of, processes, started, steps_made, until
from support.run_files import lines, summary_of

from gosgd.gossip.communication.membership.shm_directory import remove_stale

SLOW = ("train.steps=1500", "data.loader_workers=1")


def run_dir(job) -> str:
    return f"run.dir={job}/run"


@pytest.mark.slow
def test_ctrl_c_stops_all_workers_and_run_is_resumable(job, capsys):
    """The DataLoader workers must stay alive until the training workers have saved their checkpoints."""
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", *SLOW, run_dir(job)) as process:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate()
        assert processes(job) == []
    assert job_directories() == []
    assert (process.returncode, out) == (130, "")
    step = int(re.fullmatch(r"gosgd: interrupted after step (\d+); continue with --resume auto .*\n", err)[1])
    assert 20 < step < 1500
    assert all(list((job / "run" / "checkpoints" / f"worker-{rank}").glob("step-*.safetensors")) for rank in range(2))
    (job / "slowly").unlink()
    again = time.time()
    assert main(["train", "own.yaml", "train.steps=300", run_dir(job), "--resume", "auto"]) == 0
    assert "steps/worker 300" in " ".join(capsys.readouterr().out.split())
    assert (summary_of(job)["steps"], summary_of(job)["interrupted"]) == (300, False)
    assert summary_of(job)["steps_total"] in (600, 601)
    metrics = [line for path in job.glob("run/workers/*/metrics.jsonl") for line in lines(path)]
    # With two workers, one local step advances the global step by only one half.
    assert min(line["job_step"] for line in metrics if line["time"] > again) >= step


def test_a_killed_worker_is_restarted_alone_and_rejoins(job, capsys):
    def kill() -> None:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        other = pid_of(job, 0)
        os.kill(pid_of(job, 1), signal.SIGKILL)
        until(lambda: steps_made(1, generation=1) > 0)
        assert pid_of(job, 0) == other
        (job / "slowly").unlink()

    (job / "slowly").touch()
    with meanwhile(kill):
        assert main(["train", "own.yaml", "train.steps=800", run_dir(job)]) == 0
    out, err = capsys.readouterr()
    assert "steps/worker 800" in " ".join(out.split())
    assert "worker 1 was killed by SIGKILL; restart 1 of 3" in err
    assert (summary_of(job)["mass_total"], summary_of(job)["workers"]) == (1.0, 2)
    times = [line["time"] for rank in (0, 1) for line in lines(job / "run" / "workers" / str(rank) / "metrics.jsonl")]
    assert summary_of(job)["seconds"] > max(times) - min(times), "counted from the first step of any worker"
    events = [{name: event[name] for name in event if name != "time"} for event in lines(job / "run" / "events.jsonl")]
    assert events == [
        {"event": "failure", "worker": 1, "attempt": 0, "signal": 9},
        {"event": "restart", "worker": 1, "attempt": 1},
    ]
    ledgers = [line["ledger"] for line in lines(job / "run" / "metrics.jsonl") if line.get("ledger")]
    assert ledgers
    assert all(ledger["balanced"] for ledger in ledgers)
    assert job_directories() == []


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["{method: gosgd, rho: 0.5}", "{method: downpour}"])
@pytest.mark.in_ci("{method: downpour}")
def test_no_worker_or_server_outlives_a_supervisor_that_is_killed(job, exchange):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", f"exchange={exchange}", *SLOW, run_dir(job)) as process:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        process.kill()
        until(lambda: not processes(job))
        until(lambda: not job_directories())
    assert not [*(job / "run").glob("job.json"), *(job / "run").glob("**/pid")]
    assert all(list((job / "run" / "checkpoints" / f"worker-{rank}").glob("step-*.safetensors")) for rank in range(2))


def test_a_stuck_worker_ends_after_the_grace_period_when_its_supervisor_is_killed(job):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", "run.grace_s=1", run_dir(job)) as process:
        until(lambda: steps_made(0) > 5 and steps_made(1) > 5)
        block_batches(job)
        process.kill()
        until(lambda: not processes(job))
        # A dying process disappears from /proc before it releases its locks.
        until(lambda: len(remove_stale()) == 1)  # the cleanup that the next job would run at its start


@pytest.mark.slow
def test_exceeding_restart_limit_fails_job_with_worker_exception(job, capsys):
    failing = "model={name: 'parts:FailingLater', how: bug, at: 1}"
    assert main(["train", "own.yaml", failing, "run.restarts=1", "--workers", "1", run_dir(job)]) == 1
    *shown, last = capsys.readouterr().err.splitlines()
    assert any(re.fullmatch(r"worker 0 \| RuntimeError: got points,", line) for line in shown)
    reason = r"worker 0 failed with exit code 1; no restart is left \(run\.restarts = 1\)"
    log = re.fullmatch(rf"gosgd: {reason}; its log: (.*/attempt-1/stderr\.log)", last)[1]
    assert "Traceback" in Path(log).read_text()
    assert [(event["event"], event["attempt"]) for event in lines(job / "run" / "events.jsonl")] == [
        ("failure", 0),
        ("restart", 1),
        ("failure", 1),
    ]
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.slow
def test_collective_job_without_restarts_reports_first_failed_worker(job, capsys):
    def kill() -> None:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        os.kill(pid_of(job, 1), signal.SIGKILL)

    (job / "slowly").touch()
    with meanwhile(kill):
        assert main(["train", "own.yaml", "exchange={method: fully_sync}", "run.restarts=0", *SLOW, run_dir(job)]) == 1
    *_, last = capsys.readouterr().err.splitlines()
    reason = "worker 1 was killed by SIGKILL; a fully_sync job cannot continue without it"
    used = "and no restart is left (run.restarts = 0)"
    assert last == f"gosgd: {reason}, {used}; its log: {job}/run/logs/worker-1/attempt-0/stderr.log"
    until(lambda: not processes(job))  # the killed DataLoader worker may take a moment to exit
    assert job_directories() == []


def test_invalid_input_detected_in_worker_exits_with_code_2(job, capsys):
    mistake = "model={name: 'parts:Failing', how: mistake}"
    assert main(["train", "own.yaml", mistake, "--workers", "1", run_dir(job)]) == 2
    assert re.fullmatch(r"gosgd: got points,\nexpected lines \(.*/parts.py, line \d+\)\n", capsys.readouterr().err)
    assert not (job / "run").exists(), "the corrected command can use the directory"
    assert processes(job) == []
    assert job_directories() == []
