"""Runs a gossip trial under gosgd's supervisor, and kills the workers in turn."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.time_to_loss import language_model, worker
from benchmarks.time_to_loss.trial import KILLS, WORKERS, Trial
from gosgd import GoSGD
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.gossip.membership.job_view import JobView
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_spec import Command, JobSpec, Limits
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import Supervisor, SupervisorCallback
from gosgd.trainers.run.run_directory import RunDirectory


@dataclass(frozen=True, kw_only=True)
class _TrialJob(JobSpec):
    """A trial as a job of the supervisor."""

    arguments: Sequence[str]

    @classmethod
    def of(cls, trial: Trial, folder: Path) -> _TrialJob:
        directory = RunDirectory(folder / "run")
        return cls(
            arguments=[trial.to_json(), str(folder), str(directory.summary)],
            directory=directory,
            supervision=GoSGD.supervision("gosgd", GoSGD.Options()),
            limits=Limits(max_workers=WORKERS, restarts=KILLS, grace_s=1.0, threads=1),
            workers=WORKERS,
            steps=trial.steps,
            samples=trial.task.batch,
            parameters=language_model.count_parameters(trial.task),
        )

    def setting(self, name: str) -> str:
        return name

    def prepare_directory(self) -> None:
        self.directory.path.mkdir()

    def worker_command(self, further_arguments: Sequence[str]) -> Command:
        return Command(worker.__name__, self.arguments)


class _Killer(SupervisorCallback):
    """Sends SIGKILL to the next worker after every tenth of the steps."""

    def __init__(self, total_steps: int) -> None:
        self.kills = 0
        self._interval = total_steps / (KILLS + 1)

    def prepare(self, job: JobDirectory) -> None:
        self._view = JobView.open(job)

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        due = self.kills < KILLS and self._view.total_steps(earlier=True) >= (self.kills + 1) * self._interval
        pid = workers[self.kills % WORKERS].pid
        if due and pid is not None:
            os.kill(pid, signal.SIGKILL)
            self.kills += 1


def train_with_kills(trial: Trial, folder: Path) -> int:
    """Run a trial, and return the number of kills."""
    killer = _Killer(WORKERS * trial.steps)
    with ForkServer() as fork_server:
        code = Supervisor(_TrialJob.of(trial, folder), fork_server, killer).run()
    if code:
        raise SystemExit(code)
    return killer.kills
