"""The job of a user's script, as the supervisor runs it."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from typing_extensions import Self

from gosgd.configs import Loaded, dump, load
from gosgd.configs.support.errors import UserError
from gosgd.configs.support.usable_processors import usable_processors
from gosgd.gossip.lifecycle.supervision import GossipSupervision, Supervision
from gosgd.launch.supervisor.job_spec import Command, Fallback, Limits, limits_of
from gosgd.trainers.run.run_directory import RunDirectory
from gosgd.trainers.scripts.config import Script, ScriptRun

OPTIONS = {
    "dir": "--run-dir",
    "max_workers": "--max-workers",
    "restarts": "--restarts",
    "grace_s": "--grace",
    "checkpoint_every_s": "--checkpoint-every",
    "log_every": "--log-every",
}
"""The option of `gosgd run` and `gosgd launch` for each field of `ScriptOptions`."""


@dataclass(frozen=True)
class ScriptPlan:
    """`ProgramPlan` of a script. Its workers tell the length of the job when they have started."""

    run: ScriptRun
    directory: RunDirectory

    @property
    def resume(self) -> bool:
        """Always True: workers continue from the checkpoint whenever the run directory has one."""
        return True

    @property
    def description(self) -> str:
        """The script and its arguments, as JSON."""
        return self.run.script.model_dump_json()

    def describe_if_finished(self) -> str | None:
        """Return None: only the script knows its length."""
        return None

    @property
    def supervision(self) -> Supervision:
        """Scripts always gossip."""
        return GossipSupervision("gosgd")

    @property
    def limits(self) -> Limits:
        """The limits for the processes. As under torchrun, each of several workers has one thread."""
        return limits_of(self.run.run, threads=usable_processors() if self.workers == 1 else 1)

    @property
    def workers(self) -> int:
        """The number of workers with which the job starts."""
        return self.run.run.workers

    @property
    def steps(self) -> int:
        """The steps of the job, or 0 while they are unknown."""
        return int(self.directory.read_environment().get("steps", 0))

    @property
    def samples(self) -> int:
        """The samples in one local step, or 0 while they are unknown."""
        return int(self.directory.read_environment().get("samples_per_step", 0))

    @property
    def parameters(self) -> int:
        """Always 0, because the script saves its model itself."""
        return 0

    @property
    def shared_memory(self) -> int:
        """Always 0, because only the workers know the model."""
        return 0

    @property
    def accelerators(self) -> bool:
        """Whether the host has accelerators."""
        return torch.accelerator.device_count() > 0

    def setting(self, name: str) -> str:
        """Return the option of `gosgd run` that sets a limit."""
        return OPTIONS[name]

    def prepare_directory(self) -> None:
        """Create the run directory, and write the configuration that the workers read."""
        loaded = Loaded(self.run, self.directory.resolved, dump(self.run), {}, {})
        self.directory.prepare(loaded, self.workers)

    def worker_command(self, further_arguments: Sequence[str]) -> Command:
        """Return the command that runs the script of the run directory."""
        return Command("gosgd.launch.workers.script_main", [str(self.directory.path.absolute())])

    def fallback(self, output: Sequence[str]) -> Fallback | None:
        """Return None: a script is restarted as it was."""
        return None

    def newest_common_step(self) -> int | None:
        """Return None: gossip workers never restart together."""
        return None

    def resumed(self) -> Self:
        """Return this plan, which always resumes."""
        return self


def stored_plan(directory: RunDirectory) -> ScriptPlan:
    """Return the plan of an existing run.

    Raises:
        UserError: the run is not one of a script.
    """
    if "\nscript:" not in directory.resolved.read_text():
        raise UserError(f"got {directory.path}, a run of gosgd train; expected one of gosgd run, or use gosgd train")
    return ScriptPlan(load(directory.resolved, [], ScriptRun).config, directory)


def check_script(script: Script) -> None:
    """Check that the program exists, without running any of it.

    Raises:
        UserError: it does not.
    """
    if not script.is_module:
        if not Path(script.path).is_file() or not os.access(script.path, os.R_OK):
            raise UserError(f"got the script {script.path}, expected a readable file; for a module use -m MODULE")
        return
    package = script.path.partition(".")[0]
    sys.path.insert(0, str(Path.cwd()))
    try:
        found = package.isidentifier() and importlib.util.find_spec(package) is not None
    finally:
        sys.path.pop(0)
    if not found:
        raise UserError(f"-m: got {script.path}, expected a module that is installed or in the working directory")
