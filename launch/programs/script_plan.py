"""The job of a user's script, as the supervisor runs it."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import torch

from gosgd.configs import Loaded, dump, load
from gosgd.configs.support.errors import UserError
from gosgd.configs.support.usable_processors import usable_processors
from gosgd.gossip.lifecycle.supervision import GossipSupervision
from gosgd.launch.programs.program import ProgramPlan
from gosgd.launch.supervisor.job_spec import Command, limits_of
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


class ScriptPlan(ProgramPlan):
    """The job of a script. Its workers continue from the checkpoint whenever the run directory has one."""

    @classmethod
    def of(cls, run: ScriptRun, directory: RunDirectory) -> ScriptPlan:
        """Return the plan of a configuration. As under torchrun, each of several workers has one thread."""
        workers = run.run.workers
        return cls(
            loaded=Loaded(run, directory.resolved, dump(run), {}, {}),
            description=run.script.model_dump_json(),
            directory=directory,
            supervision=GossipSupervision("gosgd"),
            limits=limits_of(run.run, threads=usable_processors() if workers == 1 else 1),
            workers=workers,
            accelerators=torch.accelerator.device_count() > 0,
        )

    def setting(self, name: str) -> str:
        """Return the option of `gosgd run` that sets a limit."""
        return OPTIONS[name]

    def worker_command(self, further_arguments: Sequence[str]) -> Command:
        """Return the command that runs the script of the run directory."""
        return Command("gosgd.launch.workers.script_main", [str(self.directory.path.absolute())])


def stored_run(directory: RunDirectory) -> ScriptRun:
    """Return the configuration of an existing run.

    Raises:
        UserError: the run is not one of a script.
    """
    if "\nscript:" not in directory.resolved.read_text():
        raise UserError(f"got {directory.path}, a run of gosgd train; expected one of gosgd run, or use gosgd train")
    return load(directory.resolved, [], ScriptRun).config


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
