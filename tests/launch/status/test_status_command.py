"""`gosgd status` for running and ended jobs, by run directory and by address."""

import json
import os
import re
import signal
import subprocess
import sys
import time

import pytest
from support.hosts import why_no_nixl
from support.launching import pid_of, started, steps_made, until
from support.ports import free_port

from gosgd.launch.cli.main import main
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.tcp_store import serve
from gosgd.launch.status import of_address
from gosgd.trainers.run_files.run_directory import RunDirectory


@pytest.fixture
def status(capsys):
    """Return a function that polls `gosgd status --json` until the output meets a condition, and returns it."""

    def read(job, condition=lambda found: True):
        found = {}

        def is_met():
            capsys.readouterr()
            assert main(["status", job, "--json", "--over", "0.2"]) == 0
            found.update(json.loads(capsys.readouterr().out))
            return condition(found)

        until(is_met)
        return found

    return read


@pytest.fixture
def address():
    with free_port() as port:
        yield Address("127.0.0.1", port)


def workers(found):
    return [worker for host in found["hosts"] for worker in host["workers"]]


def all_exchange(found):
    return [bool(one["steps_per_second"] and one["messages_per_second"]) for one in workers(found)] == [True, True]


def test_status_shows_local_job_while_running_and_after_exit(job, status, capsys, monkeypatch):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", "train.steps=100000", "run.log_every=2") as command:
        until(lambda: steps_made(0) > 6 and steps_made(1) > 6)
        found = status("runs/own", all_exchange)
        assert (found["state"], found["total_steps"]) == ("running", 200_000)
        assert found["remaining_s"] == pytest.approx((200_000 - found["steps"]) / found["steps_per_second"])
        assert [(one["rank"], one["state"]) for one in workers(found)] == [(0, "active"), (1, "active")]
        assert all(0 < one["mass"] <= 1 and one["last_sign_s"] == 0 for one in workers(found))

        with monkeypatch.context() as on_another_host:
            on_another_host.setattr(RunDirectory, "running", lambda directory: None)
            found = status("runs/own", all_exchange)
        assert (found["state"], found["hosts"][0]["name"]) == ("running", None)

        # A long --over window is read from the logs. If the command waited for an hour instead, this would time out.
        program = "from gosgd.launch.cli.main import main; import sys; main(); assert 'torch' not in sys.modules"
        output = subprocess.check_output([sys.executable, "-c", program, "status", "runs/own", "--json", "--over=1h"])
        for one in workers(json.loads(output)):
            assert one["steps_per_second"] > 0 and one["metrics"]["loss"] > 0 and 0 <= one["waiting_share"] <= 1

        hanging = pid_of(job, 1)
        os.kill(hanging, signal.SIGSTOP)
        found = status("runs/own", lambda found: [not one["steps_per_second"] for one in workers(found)] == [0, 1])
        assert workers(found)[1]["last_sign_s"] >= 0.2
        os.kill(hanging, signal.SIGCONT)

        assert main(["status", "runs/own", "--over", "0.1"]) == 0
        assert capsys.readouterr().out.startswith("runs/own: running, ")
        command.terminate()
        assert command.wait() == 0
    found = status("runs/own")
    assert (found["state"], found["remaining_s"]) == ("stopped", None)
    assert [one["state"] for one in workers(found)] == ["ended", "ended"]

    summary = job / "runs/own/final/summary.json"
    summary.write_text(json.dumps(json.loads(summary.read_text()) | {"interrupted": False, "loss": 0.25}))
    found = status("runs/own")
    assert found["state"] == "finished"
    assert "loss 0.2500" in found["detail"]

    summary.unlink()
    failure = {"time": time.time(), "event": "failure", "worker": 1, "attempt": 3, "exit_code": 1}
    (job / "runs/own/events.jsonl").write_text(json.dumps(failure) + '\n{"time": 1')
    found = status("runs/own")
    assert found["state"] == "failed"
    assert "worker 1 ended with exit code 1" in found["detail"]


BALANCED = ["own.yaml", "exchange={method: balanced_sync, split: [3, 1]}", "train.steps=100000", "run.log_every=2"]


def check_divided_batch(status, job, parts):
    """Wait until the batch is split into `parts`. The job started with two workers, so each step counts twice."""
    before = steps_made(0)

    def is_new(found):
        is_running = found["steps_per_second"] and workers(found)[0]["steps"] > before
        return is_running and [one["part"] for one in workers(found)] == parts

    found = status(job, is_new)
    assert 2 * before <= found["steps"] <= 2 * (steps_made(0) + 1)
    assert found["steps_per_second"] == 2 * max(one["steps_per_second"] or 0 for one in workers(found))
    assert all(one["mass"] is None and one["messages_per_second"] is None for one in workers(found))
    return found


@pytest.mark.slow
def test_balanced_sync_status_shows_batch_split_and_global_step(job, status, capsys, monkeypatch):
    (job / "slowly").touch()
    with started(job, "train", *BALANCED) as command:
        until(lambda: steps_made(1) > 50)
        check_divided_batch(status, "runs/own", [24, 8])
        os.kill(pid_of(job, 1), signal.SIGKILL)
        with started(job, "train", "--join", "runs/own") as joiner:
            until(lambda: steps_made(1, generation=1) and steps_made(2) > 50)
            found = check_divided_batch(status, "runs/own", [16, 5, 11])
            assert all(one["steps"] > 100 for one in workers(found))

            with monkeypatch.context() as on_another_host:
                on_another_host.setattr(RunDirectory, "running", lambda directory: None)
                check_divided_batch(status, "runs/own", [16, 5, 11])

            assert main(["status", "runs/own", "--over", "0.1"]) == 0
            assert "host worker state steps steps/s part last sign" in " ".join(capsys.readouterr().out.split())
            joiner.terminate()
            assert joiner.wait() == 0
            check_divided_batch(status, "runs/own", [24, 8, 0])
            command.terminate()
            assert command.wait() == 0
        (step,) = re.findall(r"interrupted after step (\d+)", command.communicate()[1])
    found = status("runs/own")
    assert found["steps"] == 2 * int(step) == 2 * max(one["steps"] for one in workers(found))


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
def test_status_queried_over_network_shows_global_step_of_load_balanced_job(job, status, address, monkeypatch):
    monkeypatch.setenv("GOSGD_SECRET", "the secret of this job")
    monkeypatch.setenv("UCX_TLS", "tcp")
    (job / "slowly").touch()
    with started(job, "train", *BALANCED, "--listen", str(address)) as command:
        until(lambda: steps_made(1) > 2)
        os.kill(pid_of(job, 1), signal.SIGTERM)
        until(lambda: steps_made(0) > steps_made(1) + 50)
        check_divided_batch(status, str(address), [32, 0])
        command.terminate()
        assert command.wait() == 0


@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.slow
def test_status_queried_over_network_shows_workers_as_unknown_when_host_hangs(
    job, status, address, capsys, monkeypatch
):
    monkeypatch.setenv("GOSGD_SECRET", "the secret of this job")
    monkeypatch.setenv("UCX_TLS", "tcp")
    (job / "slowly").touch()
    with serve(address):
        assert main(["status", str(address)]) == 2
        assert "where no job has been started" in capsys.readouterr().err
        with started(job, "train", "own.yaml", "train.steps=100000", "--listen", str(address)) as command:
            until(lambda: steps_made(0) > 2 and steps_made(1) > 2)
            found = status(str(address), lambda found: all_exchange(found) and found["steps"])
            assert (found["state"], found["total_steps"]) == ("running", 200_000)
            assert status("runs/own")["job"] == str(address)

            with monkeypatch.context() as stranger:
                stranger.setenv("GOSGD_SECRET", "the secret of another job")
                assert main(["status", str(address)]) == 2
                assert "has a different secret than this host" in capsys.readouterr().err
                stranger.setattr(RunDirectory, "running", lambda directory: None)  # as on a SLURM login node
                assert "The other hosts are unknown" in status("runs/own")["detail"]
                (job / "runs/own/secret").write_text("the secret of this job\n")  # as `gosgd launch slurm` writes it
                assert status("runs/own")["job"] == str(address)

            monkeypatch.setattr(of_address, "_HEARTBEAT_TIMEOUT_S", 0.1)
            command.send_signal(signal.SIGSTOP)
            found = status(str(address), lambda found: found["state"] == "silent")
            assert [one["state"] for one in workers(found)] == ["unknown", "unknown"]
            command.send_signal(signal.SIGCONT)
            command.terminate()
            assert command.wait() == 0
        assert status(str(address))["state"] == "stopped"
    assert main(["status", str(address)]) == 2
    assert "where no job can be reached" in capsys.readouterr().err


def test_status_rejects_directory_without_run_unless_job_is_queued(job, status, capsys):
    assert main(["status", "runs/small"]) == 2
    assert "got runs/small, expected the directory of a run" in capsys.readouterr().err
    assert main(["launch", "slurm", "small.yaml", "--nodes", "1", "--workers-per-node", "2"]) == 0
    assert status("runs/small")["state"] == "waiting"
