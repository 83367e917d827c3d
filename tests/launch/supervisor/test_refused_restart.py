"""A restarted worker whose model no longer matches the job is rejected."""

import os
import signal

import pytest
from support.commands import main
from support.launching import job_directories, meanwhile, pid_of, steps_made, until
from support.run_files import lines, summary_of


@pytest.mark.slow
def test_worker_restarted_with_different_model_is_dropped_and_job_completes(job, capsys):
    parts, events = job / "parts.py", job / "run" / "events.jsonl"

    def change() -> None:
        until(lambda: steps_made(0) > 5 and steps_made(1) > 5)
        as_before = "return nn.Linear(shape[0], classes)"
        parts.write_text(parts.read_text().replace(as_before, f"{as_before[:-1]}, bias=False)"))
        os.kill(pid_of(job, 1), signal.SIGKILL)
        until(lambda: events.exists() and sum(event["event"] == "failure" for event in lines(events)) == 2)
        (job / "slowly").unlink()

    (job / "slowly").touch()
    with meanwhile(change):
        assert main(["train", "own.yaml", "run.restarts=1", "train.steps=1000", f"run.dir={job}/run"]) == 0
    (said,) = [line for line in capsys.readouterr().err.splitlines() if "failed to start" in line]
    assert said.startswith(
        "worker 1 failed to start, and the other workers continue without it: got a different model on worker 0"
    )
    assert (summary_of(job)["steps"], summary_of(job)["interrupted"]) == (1000, False)
    assert job_directories() == []
