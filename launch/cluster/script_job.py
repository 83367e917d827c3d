"""Checks the job of a user's script for several nodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from gosgd.configs import dump
from gosgd.configs.errors import UserError
from gosgd.gossip.supervision import GossipSupervision, Supervision
from gosgd.launch.cluster.control_characters import refuse_control_characters
from gosgd.launch.cluster.node_job import NodeJob, check_count, create_directory
from gosgd.launch.errors import say
from gosgd.launch.job.job_spec import Limits, limits_of
from gosgd.launch.script.plan import OPTIONS, stored_plan
from gosgd.trainers.run_directory import RunDirectory
from gosgd.trainers.scripts.config import Script, ScriptOptions, ScriptRun

_CPUS_PER_GPU = 4
"""One for the training loop, and three for the device's driver and the script's data loader."""


@dataclass(frozen=True)
class ScriptJob(NodeJob):
    """A job of `gosgd run` for several nodes.

    Attributes:
        run: the configuration with the total number of workers.
    """

    run: ScriptRun
    nodes: int
    workers_per_node: int
    gpus: bool

    @property
    def name(self) -> str:
        """The name of the script."""
        return self.run.name

    @property
    def limits(self) -> Limits:
        """The limits for the processes. As under torchrun, each worker has one thread."""
        return limits_of(self.run.run, threads=1)

    @property
    def cpus(self) -> int:
        """An estimate, because the threads and loader processes of a script are unknown."""
        return self.workers_per_node * (_CPUS_PER_GPU if self.gpus else 1)

    @property
    def processes_per_node(self) -> int:
        """One for each worker."""
        return self.workers_per_node

    @property
    def supervision(self) -> Supervision:
        """Scripts always gossip."""
        return GossipSupervision("gosgd")

    @property
    def folder(self) -> str:
        """`--run-dir`, or runs/NAME."""
        return self.run.run.dir

    def setting(self, name: str) -> str:
        """Return the option of the command line."""
        return OPTIONS[name]

    def prepare_directory(self) -> RunDirectory:
        """Create the run directory.

        Raises:
            UserError: it cannot be used, or has a run of a YAML file, or a finished run of the same command line.
        """
        directory = RunDirectory(self.folder)
        directory.check(resume=True)
        if directory.resolved.is_file():
            same_command = stored_plan(directory).run.script == self.run.script
            if same_command and directory.summary_of_last_job().get("interrupted") is False:
                raise UserError(f"--run-dir: got {directory.path}, whose run is finished; expected a new directory")
            say(f"the job continues the run in {directory.path}")
        create_directory(directory, "--run-dir")
        return directory

    def configuration(self, directory: str) -> str:
        """Return the script and the options as YAML. This is only a record: the nodes get them by `command`."""
        return dump(self.run.model_copy(update={"run": self.run.run.model_copy(update={"dir": directory})}))

    def command(self, file: str, directory: str) -> list[str]:
        """Return the arguments for `gosgd run`."""
        words = ["run", "--run-dir", directory, "--resume", "auto", *self._options()]
        script = self.run.script
        if script.is_module:
            words.append("-m")
        # Without the two hyphens torchrun may refuse an argument such as --log as an abbreviation of its own options.
        return [*words, "--", script.path, *script.arguments]

    def joining_command(self) -> tuple[list[str], str]:
        """Return `run` with the options, which gets the script from the job."""
        return ["run", *self._options()], "--run-dir="

    def _options(self) -> list[str]:
        changed = self.run.run.model_dump(exclude={"dir", "workers"}, exclude_defaults=True)
        return [word for field, value in changed.items() for word in (OPTIONS[field], str(value))]


def check_script_job(
    script: Script, options: Mapping[str, str | float], nodes: int, workers_per_node: int, gpus: bool
) -> ScriptJob:
    """Check a script's command line for a number of nodes and workers. The script need not exist on this machine.

    Args:
        options: the fields of `ScriptOptions` that the user has set.

    Raises:
        UserError: a number is out of range, or a word contains a control character.
    """
    check_count(nodes, "nodes")
    check_count(workers_per_node, "workers on a node")
    refuse_control_characters("script", script.path)
    for argument in script.arguments:
        refuse_control_characters("argument of the script", argument)
    checked = ScriptOptions.of(**{"dir": f"runs/{script.name}", "workers": nodes * workers_per_node, **options})
    refuse_control_characters("--run-dir", checked.dir)
    return ScriptJob(ScriptRun(name=script.name, script=script, run=checked), nodes, workers_per_node, gpus)
