"""An `async_diloco` job end to end: worker failure, status, graceful shutdown, resume and report."""

import json
import os
import signal

import pytest
from support.launching import job_directories, pid_of, started, steps_made, until

from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report.charts import render_charts
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.trainers.run_files.run_directory import read_lines

JOB = ("train", "own.yaml", "exchange={method: async_diloco, period: 4}", "run.log_every=2")


@pytest.mark.slow
def test_job_survives_worker_kill_and_resumes_after_graceful_shutdown(job, capsys):
    def has_rejoined():
        lines = read_lines(job / "runs/own/workers/1/metrics.jsonl")
        return any(line["exchange"]["bases_received"] for line in lines)

    (job / "slowly").touch()
    with started(job, *JOB, "train.steps=100000") as command:
        until(lambda: steps_made(0) > 6 and steps_made(1) > 6)
        os.kill(pid_of(job, 1), signal.SIGKILL)
        until(has_rejoined)
        assert main(["status", "runs/own", "--json", "--over", "0.1"]) == 0
        (host,) = json.loads(capsys.readouterr().out)["hosts"]
        assert [(worker["state"], worker["mass"]) for worker in host["workers"]] == [("active", None)] * 2
        command.terminate()
        assert command.wait() == 0
    summary = job / "runs/own/final/summary.json"
    assert json.loads(summary.read_text())["interrupted"]
    steps = json.loads(summary.read_text())["steps"] + 300
    (job / "slowly").unlink()
    with started(job, *JOB, f"train.steps={steps}", "--resume", "auto") as command:
        assert command.wait() == 0
    found = json.loads(summary.read_text())
    assert (found["method"], found["steps"], found["interrupted"]) == ("async_diloco", steps, False)
    assert found["accuracy"] > 0.9
    assert "period" in dict(render_charts(read_all([job / "runs/own"])))
    assert job_directories() == []
