"""`gosgd run` in a job that hosts join: the script of the job, with the options of one host."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gosgd.configs.errors import UserError
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.job.hosts.job_record import JobRecord
from gosgd.launch.job.hosts.open_job import has_taken_part
from gosgd.launch.script.plan import ScriptPlan, plan_script
from gosgd.trainers.run_directory import RunDirectory
from gosgd.trainers.scripts.config import Script


@dataclass(frozen=True)
class RunCommand:
    """The command line of `gosgd run` with `--listen` or `--join HOST:PORT`. It is a `JobCommand`.

    Attributes:
        new_plan: returns the job of the command line; None with `--join`.
        script: as given. With `--join` it replaces the job's on this host, for example to name other paths.
        folder: the run directory that the user has named.
        workers: number of workers of this host.
        options: the `ScriptOptions` that concern only this host.
    """

    new_plan: Callable[[], ScriptPlan] | None
    script: Script | None
    folder: str | None
    workers: int
    options: dict[str, float]
    name: str = "run"

    def plan_new_job(self) -> tuple[ScriptPlan, Any]:
        """Return the job and the command of its script."""
        assert self.new_plan is not None
        plan = self.new_plan()
        return plan, plan.run.script.model_dump_json()

    def plan_to_join(self, job: JobRecord) -> tuple[ScriptPlan, int]:
        """Return the running job with the options of this host, and the number of workers to start here.

        Raises:
            UserError: the script is missing on this host, or `--listen` has found the job of another script.
        """
        of_job = Script.model_validate_json(job.description)
        if self.new_plan is not None and self.script != of_job:
            raise UserError(
                f"--listen: got an address whose job runs {' '.join([of_job.path, *of_job.arguments])}; expected the"
                " same command, another address, or --join"
            )
        earlier = self._earlier_folder(job)
        plan = plan_script(
            self.script or of_job,
            earlier or self.folder,
            "auto" if earlier else NOT_RESUMED,
            workers=job.workers,
            max_workers=job.capacity,
            **self.options,
        )
        return plan, self.workers

    def _earlier_folder(self, job: JobRecord) -> str | None:
        """Return the run directory with which this host has been in the run before, if there is one."""
        if self.folder is not None:
            return self.folder if has_taken_part(RunDirectory(self.folder), job) else None
        for path in sorted(Path("runs").glob("*")):
            directory = RunDirectory(path)
            if has_taken_part(directory, job) and not directory.locked():
                return str(path)
        return None
