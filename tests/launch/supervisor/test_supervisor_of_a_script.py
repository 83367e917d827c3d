"""The supervisor runs a job that has no YAML configuration: a script with `gosgd.attach`."""

import dataclasses
import json
from pathlib import Path

import pytest
from support.run_files import lines

from gosgd import GoSGD
from gosgd.launch.errors import RunFailedError
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_spec import Command, JobSpec, ProcessLimits
from gosgd.launch.supervisor.supervisor import Supervisor
from gosgd.trainers.run_files.run_directory import RunDirectory

SCRIPT = """
import json, os, signal, sys, time
from pathlib import Path

import torch

import gosgd


def main(arguments):
    folder, fault = Path(arguments[0]), arguments[1]
    if fault == "raise":
        raise RuntimeError("a defect of the script")
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gosgd.attach(model, optimizer, rho=0.5) as exchange:
        while not (folder / "returned").exists():
            optimizer.zero_grad()
            model(torch.ones(4)).square().sum().backward()
            optimizer.step()
            if exchange.me in ((1, 0), (1, 1)):
                os.kill(os.getpid(), signal.SIGKILL)
            if exchange.me == (1, 2):
                (folder / "returned").touch()
            time.sleep(0.001)
    if exchange.holds_consensus:
        summary = dict(method="gosgd", workers=2, steps=exchange.counter.job_step, samples_per_second=0, seconds=0)
        summary |= dict(mass_total=None, consensus_error=None, interrupted=False, job=-1)
        (folder / "final").mkdir()
        (folder / "final/summary.json").write_text(json.dumps(summary))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
"""


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobOfScript(JobSpec):
    fault: str

    def setting(self, name):
        return f"--{name}"

    def prepare_directory(self):
        self.directory.path.mkdir()

    def worker_command(self, extra_arguments):
        return Command("users_script", [str(self.directory.path), self.fault, *extra_arguments])


def supervise(folder: Path, fault: str, monkeypatch) -> int:
    (folder / "users_script.py").write_text(SCRIPT)
    monkeypatch.syspath_prepend(folder)
    job = JobOfScript(
        fault=fault,
        directory=RunDirectory(folder / "run"),
        method_traits=GoSGD.traits.for_job("gosgd", GoSGD.Options()),
        limits=ProcessLimits(max_workers=2, restarts=2, grace_s=10.0, threads=1),
        workers=2,
        steps=1000,
    )
    with ForkServer() as fork_server:
        return Supervisor(job, fork_server).run()


@pytest.mark.slow
def test_killed_script_worker_restarts_immediately_and_job_completes(job, monkeypatch, capsys):
    assert supervise(job, "kill", monkeypatch) == 0
    events = [(event["event"], event["worker"]) for event in lines(job / "run/events.jsonl")]
    assert events == [("failure", 1), ("restart", 1)] * 2
    assert "worker 1 was killed by SIGKILL; restart 2 of 2\n" in capsys.readouterr().err
    assert json.loads((job / "run/final/summary.json").read_text())["steps"] > 0


@pytest.mark.slow
def test_exceeding_restart_limit_fails_with_message_naming_restarts_option(job, monkeypatch, capsys):
    with pytest.raises(RunFailedError, match=r"no restart is left \(--restarts = 2\)"):
        supervise(job, "raise", monkeypatch)
    said = capsys.readouterr().err
    assert "a defect of the script" in said
    assert "restart 2 of 2 in 1 s" in said
