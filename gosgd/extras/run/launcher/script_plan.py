"""The plan from which the supervisor runs a user's script."""

import importlib.util
import os
import sys
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from gosgd.configs import LoadedConfig, dump, load
from gosgd.configs.yaml_document import parse
from gosgd.extras.run.config import HOST_MEMORY, Script, ScriptRun, SharedSettings
from gosgd.extras.run.launcher.script_method import GOSSIP, method_of, script_method_traits
from gosgd.extras.run.ranks.running_ranks import RunningRanks
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.jobs.job_definition import JobPlan, fallback_to_host_memory
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.launch.supervisor.job_spec import Command, RestartFallback, limits_from_options
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import usable_processors

OPTIONS = {
    "dir": "--run-dir",
    "max_workers": "--max-workers",
    "restarts": "--restarts",
    "grace_s": "--grace",
    "checkpoint_every_s": "--checkpoint-every",
    "log_every": "--log-every",
    "wait_for_restart_s": "--wait-for-restart",
    "steps": "--steps",
    "group_size": "--group-size",
    "exchange": "--exchange",
    "allow": "--allow",
}
"""The command-line flag of `gosgd run` and `gosgd launch` for each field of `ScriptOptions`."""


class ScriptPlan(JobPlan):
    """The plan of a script's job. Its workers resume from the checkpoint whenever the run directory has one."""

    @classmethod
    def of(cls, run: ScriptRun, directory: RunDirectory) -> ScriptPlan:
        """Return the plan for a configuration. As under torchrun, each process gets one thread if there are several."""
        workers = run.run.workers
        return cls(
            loaded=LoadedConfig(run, directory.resolved, dump(run), {}, {}),
            description=SharedSettings.of_run(run).model_dump_json(),
            directory=directory,
            method_traits=script_method_traits(run.run),
            limits=limits_from_options(
                run.run, threads=usable_processors() if workers * run.run.group_size == 1 else 1
            ),
            workers=workers,
            accelerators=torch.accelerator.device_count() > 0,
        )

    def setting(self, name: str) -> str:
        """Return the command-line flag for the `ScriptOptions` field `name`."""
        return OPTIONS[name]

    def local_files(self) -> LocalFiles:
        """Read the script, the modules in its directory, and the files that it refers to."""
        return LocalFiles.from_script(self.loaded.config.script)

    def liveness_reports(self, directory: ShmDirectory) -> RunningRanks:
        return RunningRanks(directory)

    def worker_command(self, extra_arguments: Sequence[str]) -> Command:
        return Command("gosgd.extras.run.launcher.script_main", [str(self.directory.path.absolute()), *extra_arguments])

    def fallback(self, output: Sequence[str]) -> RestartFallback | None:
        """Return a fallback that keeps gossip messages in host memory, if the worker failed with a CUDA error."""
        exchange = self.loaded.config.run.exchange
        if method_of(exchange) != GOSSIP or exchange.get("memory") == "host":
            return None
        return fallback_to_host_memory(output, HOST_MEMORY)


def script_choices(given: Namespace) -> dict[str, Any]:
    """Return the fields of `ScriptOptions` that the user set with the flags from `add_script_options`."""
    exchange = {}
    for word in given.exchange or ():
        key, equals, value = word.partition("=")
        if not equals or not key:
            raise UserError(f"--exchange: got {word!r}, expected KEY=VALUE, such as split=equal or method=gosgd")
        exchange[key] = parse(value, lambda _: "--exchange", (key,)).data
    if given.group_size is not None and given.group_size < 1:
        raise UserError(f"got --group-size {given.group_size}, expected 1 or more")
    choices = {"steps": given.steps, "group_size": given.group_size, "exchange": exchange, "allow": given.allow}
    return {name: value for name, value in choices.items() if value}


def stored_run(directory: RunDirectory) -> ScriptRun:
    """Return the configuration of an existing run. Raise a `UserError` if `gosgd train` created the run."""
    if "\nscript:" not in directory.resolved.read_text("utf-8"):
        raise UserError(
            f"{directory.path} is a run of gosgd train, which gosgd run cannot continue; use gosgd train, or another"
            " directory"
        )
    return load(directory.resolved, [], ScriptRun).config


def stored_method(directory: RunDirectory) -> str | None:
    return method_of(stored_run(directory).run.exchange) if directory.resolved.is_file() else None


def check_script(script: Script) -> None:
    """Raise a `UserError` unless the script is readable or the module can be found. None of its code is run."""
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
