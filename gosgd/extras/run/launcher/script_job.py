"""Validates and describes a multi-node job that runs a user's script."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gosgd.configs.secret_store import conceal
from gosgd.extras.run.config import Script, ScriptOptions, ScriptRun, SharedSettings
from gosgd.extras.run.launcher.script_method import script_method_traits, with_method
from gosgd.extras.run.launcher.script_plan import OPTIONS, check_script, stored_method
from gosgd.launch.cluster.control_characters import reject_control_characters
from gosgd.launch.cluster.node_job import NodeJob, check_positive_count
from gosgd.launch.jobs.resources import CPUS_PER_GPU
from gosgd.launch.supervisor.job_spec import limits_from_options
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError


@dataclass(frozen=True, kw_only=True)
class ScriptJob(NodeJob):
    """A multi-node `gosgd run` job. Nodes get all settings from `command`, so `configuration` is only informational."""

    run: ScriptRun

    def setting(self, name: str) -> str:
        """Return the command-line flag for the `ScriptOptions` field `name`."""
        return OPTIONS[name]

    def _describe_method(self) -> str:
        """Return the method if the user specified one. Otherwise the first node chooses it by inspecting the script."""
        return str(self.run.run.exchange.get("method", "gosgd run"))

    def local_run_dir(self) -> Path:
        return Path(self.folder)

    def check_local_files(self, has_setup: bool) -> None:
        if not (self.run.script.is_module and has_setup):
            check_script(self.run.script)

    def command(self, file: str, directory: str) -> list[str]:
        words = ["run", "--run-dir", directory, "--resume", "auto", *self._options()]
        script = self.run.script
        if script.is_module:
            words.append("-m")
        # Without "--", torchrun may reject a script argument such as --log as an abbreviation of its own options.
        return [*words, "--", script.path, *conceal(script.arguments)]

    def joining_command(self) -> tuple[list[str], str]:
        """Return the arguments for a node that joins later. It gets the script and the shared settings from the job."""
        return ["run", *self._options(without=SharedSettings.model_fields)], "--run-dir="

    def _options(self, without: Iterable[str] = ()) -> list[str]:
        changed = self.run.run.model_dump(exclude={"dir", "workers", *without}, exclude_defaults=True)
        exchange = [("exchange", f"{key}={json.dumps(value)}") for key, value in changed.pop("exchange", {}).items()]
        allow = [("allow", name) for name in changed.pop("allow", [])]
        settings = [*changed.items(), *exchange, *allow]
        return [word for field, value in settings for word in (OPTIONS[field], str(value))]


def check_script_job(
    script: Script, options: Mapping[str, Any], nodes: int, workers_per_node: int, gpus: bool, elastic: bool
) -> ScriptJob:
    """Validate a script's command line and return its multi-node job. The script need not exist on this machine.

    Args:
        options: the fields of `ScriptOptions` that the user has set.
        elastic: whether the first node starts the job alone, with `--listen`, and the others join it.
    """
    check_positive_count(nodes, "nodes")
    check_positive_count(workers_per_node, "workers on a node")
    reject_control_characters("script", script.path)
    for argument in script.arguments:
        reject_control_characters("argument of the script", argument)
    group_size = options.get("group_size", 1)
    if gpus:
        if workers_per_node % group_size:
            raise UserError(
                f"--gpus-per-node: got {workers_per_node} GPUs on a node, expected a multiple of --group-size"
                f" {group_size}"
            )
        workers_per_node //= group_size
    checked = ScriptOptions.of(**{"dir": f"runs/{script.name}", "workers": nodes * workers_per_node, **options})
    reject_control_characters("--run-dir", checked.dir)
    at_start = checked.model_copy(update={"workers": workers_per_node}) if elastic else checked
    at_start = with_method(at_start, script, elastic, stored_method(RunDirectory(checked.dir)))
    return ScriptJob(
        run=ScriptRun(name=script.name, script=script, run=checked),
        method_traits=script_method_traits(at_start),
        limits=limits_from_options(checked, threads=1),  # as under torchrun
        nodes=nodes,
        workers_per_node=workers_per_node,
        processes_per_node=workers_per_node * group_size,
        gpus=gpus,
        # The script's thread and `DataLoader` worker counts are unknown.
        cpus=workers_per_node * group_size * (CPUS_PER_GPU if gpus else 1),
    )
