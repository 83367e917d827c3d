"""Parameter-server jobs: server placement, and server and worker failures."""

import os
import re
import signal
import time

import pytest
from support.commands import main
from support.launching import (
    CONFIG,
    in_step,
    job_directories,
    meanwhile,
    pid_of,
    processes,
    started,
    steps_made,
    under_torchrun,
    until,
)
from support.run_files import lines, summary_of

from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor import fork_server, supervisor

SLOW = ("train.steps=1500", "run.eval_every=0")
ASYNC = "exchange={method: easgd, mode: async, tau: 3}"
DOWNPOUR = "exchange={method: downpour, n_fetch: 3, n_push: 2}"


def server_of(job) -> int:
    """Return the PID of the parameter server."""
    return int((job / "run" / "server" / "pid").read_text())


@pytest.mark.parametrize(
    "exchange",
    ["{method: easgd, tau: 5}", "{method: easgd, mode: async, tau: 5, order: before_gradient}"],
    ids=["easgd", "easgd_async"],
)
def test_two_workers_train_with_parameter_server(job, exchange):
    assert main(["train", "small.yaml", f"exchange={exchange}", in_step(50), f"run.dir={job}/run"]) == 0
    summary = summary_of(job)
    assert (summary["workers"], summary["steps"]) == (2, 60)
    assert summary["steps_total"] in (120, 121)
    assert summary["mass_total"] is None
    assert 0.4 < summary["accuracy"] <= 1
    evaluations = lines(job / "run" / "metrics.jsonl")
    assert {line["step"] for line in evaluations} == {20, 40, 60}
    assert evaluations[-1]["test_accuracy"] > evaluations[0]["test_accuracy"], "the central variable is evaluated"
    assert (job / "run" / "server").exists() is ("async" in exchange)
    assert not (job / "run" / "events.jsonl").exists()
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.slow
def test_the_server_starts_and_ends_with_a_job_under_torchrun(job):
    under_torchrun("small.yaml", DOWNPOUR, f"run.dir={job}/run")
    assert summary_of(job)["accuracy"] > 0.4
    assert lines(job / "run" / "server" / "metrics.jsonl")[-1]["version"] > 2 * 60 / 3
    until(lambda: not processes(job))
    assert job_directories() == []


@pytest.mark.slow
def test_killed_worker_restarts_alone_from_central_weights(job, capsys):
    def kill() -> None:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        other, server = pid_of(job, 0), server_of(job)
        os.kill(pid_of(job, 1), signal.SIGKILL)
        until(lambda: steps_made(1, generation=1) > 0)
        assert (pid_of(job, 0), server_of(job)) == (other, server)
        (job / "slowly").unlink()

    (job / "slowly").touch()
    with meanwhile(kill):
        assert main(["train", "own.yaml", ASYNC, *SLOW, f"run.dir={job}/run"]) == 0
    assert "worker 1 was killed by SIGKILL; restart 1 of 3" in capsys.readouterr().err
    assert summary_of(job)["steps"] == 1500
    assert summary_of(job)["steps_total"] in (3000, 3001), "the steps of its predecessor count"
    assert summary_of(job)["accuracy"] > 0.8
    log = (job / "run/logs/server/attempt-0/stderr.log").read_text()
    assert "worker 1 has disconnected without leaving the job" in log
    assert {"elastic", "leave"} <= {do for line in lines(job / "run/server/metrics.jsonl") for do in line["per_second"]}
    assert job_directories() == []


@pytest.mark.slow
def test_killed_server_restarts_without_losing_progress(job, capsys):
    """Kill the server twice. The second time, also kill a worker, which restarts before the server does."""

    def kill() -> None:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        worker, server = pid_of(job, 0), server_of(job)
        os.kill(server, signal.SIGKILL)
        before = steps_made(0)
        until(lambda: steps_made(0) > before + 20)
        assert pid_of(job, 0) == worker
        os.kill(server_of(job), signal.SIGKILL)
        os.kill(pid_of(job, 1), signal.SIGKILL)
        until(lambda: steps_made(1, generation=1) > 0)
        (job / "slowly").unlink()

    (job / "slowly").touch()
    with meanwhile(kill):
        assert main(["train", "own.yaml", DOWNPOUR, "train.steps=400", "run.eval_every=0", f"run.dir={job}/run"]) == 0
    err = capsys.readouterr().err
    assert "the server was killed by SIGKILL; restart 1 of 3" in err
    assert "the server was killed by SIGKILL; restart 2 of 3 in 1 s" in err
    assert summary_of(job)["steps_total"] in (800, 801)
    assert summary_of(job)["accuracy"] > 0.8
    logs = (job / "run/logs/worker-0/attempt-0/stderr.log").read_text()
    assert re.search(r"worker 0: lost the connection to the parameter server during a '\w+' request", logs)
    assert re.search(
        r"worker 0: reconnected after [\d.]+ s; the '\w+' request (is sent again|had been carried out)", logs
    )
    servers = (job / "run" / "logs" / "server").glob("attempt-*/stderr.log")
    went_on = [re.findall(r"continuing after (\d+) updates", log.read_text()) for log in sorted(servers)]
    assert [len(found) for found in went_on] == [0, 1, 1]
    assert 0 < int(went_on[1][0]) < int(went_on[2][0])
    (snapshot, *_) = sorted((job / "run/checkpoints/server").iterdir(), reverse=True)
    assert snapshot.name == f"version-{lines(job / 'run/server/metrics.jsonl')[-1]['version']:012d}.safetensors"
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.slow
def test_killed_parameter_server_fails_job_when_configured_not_to_restart(job, capsys):
    def kill() -> None:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        os.kill(server_of(job), signal.SIGKILL)

    (job / "slowly").touch()
    with meanwhile(kill):
        stop = DOWNPOUR.replace("}", ", server_loss: stop}")
        assert main(["train", "own.yaml", stop, *SLOW, f"run.dir={job}/run"]) == 1
    *_, last = capsys.readouterr().err.splitlines()
    reason = (
        "the server was killed by SIGKILL; a downpour job stops when its parameter server fails (exchange.server_loss)"
    )
    assert last == f"gosgd: {reason}; continue with --resume auto; its log: {job}/run/logs/server/attempt-0/stderr.log"
    logs = [path.read_text() for path in (job / "run" / "logs").glob("worker-*/attempt-0/stderr.log")]
    assert any("worker 0 lost the parameter server" in text for text in logs)
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.slow
def test_ctrl_c_stops_all_processes_and_run_is_resumable(job, capsys):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", DOWNPOUR, *SLOW, f"run.dir={job}/run") as process:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate()
        assert processes(job) == []
    assert job_directories() == []
    assert (process.returncode, out) == (130, ""), err
    step = int(re.fullmatch(r"gosgd: interrupted after step (\d+); continue with --resume auto .*\n", err)[1])
    assert summary_of(job)["interrupted"] is True, "the last worker saved the central variable"
    (job / "slowly").unlink()
    again = time.time()
    assert main(["train", "own.yaml", DOWNPOUR, "train.steps=300", f"run.dir={job}/run", "--resume", "auto"]) == 0
    assert "steps/worker 300" in " ".join(capsys.readouterr().out.split())
    assert summary_of(job)["steps_total"] in (600, 601)
    metrics = [line for path in job.glob("run/workers/*/metrics.jsonl") for line in lines(path)]
    assert min(line["job_step"] for line in metrics if line["time"] > again) > step
    assert summary_of(job)["accuracy"] > 0.8


@pytest.mark.slow
def test_supervisor_waits_for_slow_final_server_snapshot(job, monkeypatch):
    write = snapshots.write

    def slowly(*arguments) -> None:
        time.sleep(0.5)
        write(*arguments)

    monkeypatch.setattr(snapshots, "write", slowly)  # the forked server inherits the patch
    monkeypatch.setattr(supervisor, "_STOP_TIMEOUT_S", 0.0)
    plan = make_plan(read_run_config("small.yaml", [DOWNPOUR, "train.steps=5", f"run.dir={job}/run"]), "never")
    with fork_server.ForkServer() as server:
        assert supervisor.Supervisor(plan, server).run() == 0
    assert [*(job / "run/checkpoints/server").glob("version-*.safetensors")]


@pytest.mark.parametrize(
    ("exchange", "expected"),
    [
        ("{method: easgd, alpha: 0.7}", r"exchange: got alpha=0\.7 for 2 workers, expected 0 < alpha < 0\.66.*diverge"),
        ("{method: easgd, mode: async, alpha: 1}", r"exchange: got alpha=1 for 1 workers, .*would diverge"),
    ],
)
def test_invalid_options_are_reported_with_file_and_line(job, capsys, exchange, expected):
    (job / "bad.yaml").write_text(CONFIG.replace("{method: gosgd, rho: 0.5}", exchange))
    assert main(["train", "bad.yaml"]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert re.search(rf"bad\.yaml:6: {expected}", err), err
    assert len(err.splitlines()) <= 2
    assert job_directories() == []


def test_dry_run_memory_estimate_includes_buffers_and_central_weights(job, capsys):
    def said(*words: str) -> int:
        assert main(["train", "small.yaml", "--dry-run", *words]) == 0
        return int(re.search(r"([\d,]+) bytes of shared memory", capsys.readouterr().out)[1].replace(",", ""))

    taken = said(DOWNPOUR) - said("exchange={method: none}")
    assert taken == (2 + 2) * 8192, "a vector of 1,216 floats for each worker and two for the server, in pages"
