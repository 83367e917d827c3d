"""Describes a multi-node job (a YAML file or a script) for the SLURM and Kubernetes templates.

Jobs use torchrun's `static` rendezvous if nodes can restart independently, because it keeps node ranks fixed. Jobs that
rely on collectives use `gosgd`, a signed `c10d`, which restarts all workers together and reassigns their ranks.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from gosgd.configs import dump
from gosgd.configs.loader import flatten
from gosgd.configs.secret_store import check_revealed
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.launch.cluster.control_characters import reject_control_characters
from gosgd.launch.cluster.finished_run import JobConfig, is_finished
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.job_definition import with_run_dir
from gosgd.launch.jobs.resources import GIB, guess_memory
from gosgd.launch.supervisor.job_spec import ProcessLimits
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import make_private_dir
from gosgd.utils.errors import UserError

JOIN_TIMEOUT_S = 600  # how long torchrun waits for all nodes to join its rendezvous


@dataclass(frozen=True, kw_only=True)
class NodeJob(ABC):
    """A job that runs on identical nodes.

    Attributes:
        run: the training configuration, whose worker count is the total over all nodes.
        method_traits: properties of the distributed algorithm, such as whether it tolerates losing a node.
        processes_per_node: training processes on each node.
    """

    _FINISHED_RUN_HINT: ClassVar[str] = "a new directory"  # fix suggested if the directory holds a finished run

    run: JobConfig
    method_traits: MethodTraits
    limits: ProcessLimits
    nodes: int
    workers_per_node: int
    processes_per_node: int
    gpus: bool  # whether each training process has a GPU
    cpus: int  # CPU count per node

    @property
    def name(self) -> str:
        return self.run.name

    @property
    def folder(self) -> str:
        """The run's output directory as seen on the cluster nodes, which may not share this machine's file system."""
        return self.run.run.dir or f"runs/{self.name}"

    @abstractmethod
    def setting(self, name: str) -> str:
        """Return how users spell an option, for error messages. For example, "dir" is `run.dir` in a YAML job."""

    @abstractmethod
    def local_run_dir(self) -> Path:
        """Return the path of the run directory on this machine."""

    def memory(self, option: str) -> int:
        """Return the memory request per node in bytes. `option` is the command-line flag that overrides it."""
        nbytes = guess_memory(self.processes_per_node, self.gpus)
        print_message(
            f"the job requests {nbytes // GIB} GiB per node, a guess because the size of its model and data is unknown;"
            f" set the amount of memory with {option}"
        )
        return nbytes

    def check_local_files(self, has_setup: bool) -> None:  # noqa: B027 (a YAML job was checked when it was loaded)
        """Hook to check that the job's files exist. `has_setup` means that `--setup` commands may create them later."""

    def prepare_directory(self) -> RunDirectory:
        """Create the run directory, to which the launch files are written.

        Raises:
            UserError: the path contains a control character, or the directory cannot be created or written to, belongs
                to another user, or contains a finished run with nothing left to train.
        """
        dir_option = self.setting("dir")
        directory = RunDirectory(self.local_run_dir())
        reject_control_characters(dir_option, directory.path)
        directory.check(resume=True)
        if directory.resolved.is_file():
            if is_finished(self.run, directory):
                raise UserError(
                    f"{dir_option}: got {directory.path}, whose run is finished; expected {self._FINISHED_RUN_HINT}"
                )
            print_message(f"the job will resume the existing run in {directory.path}")
        try:
            make_private_dir(directory.path)
            directory.check_owner()
            make_private_dir(directory.logs)
        except OSError as error:
            raise UserError(f"{dir_option}: got {directory.path}, which cannot be created ({error.strerror})") from None
        return directory

    def configuration(self, directory: str) -> str:
        """Return the resolved configuration as YAML for `write_config`, with `run.dir` set to `directory`."""
        check_revealed(flatten(self.run.model_dump(mode="json")))
        return dump(with_run_dir(self.run, directory), concealed=True)

    @abstractmethod
    def command(self, file: str, directory: str) -> list[str]:
        """Return the `gosgd` arguments that start or resume the job, given a node's config file and run directory."""

    @abstractmethod
    def joining_command(self) -> tuple[list[str], str]:
        """Return the `gosgd` arguments for a node that joins later, and its output directory flag, e.g. `run.dir=`."""

    @property
    def network(self) -> str:
        """How nodes communicate: "sockets", "nixl", "process group", or "none" if they do not."""
        return self.method_traits.network if self.nodes > 1 else "none"

    @property
    def needs_gpu_check(self) -> bool:
        """Whether each node must verify its GPUs before starting a user script, which could silently use the CPU."""
        return self.gpus and not isinstance(self.run, RunConfig)

    @property
    def survives_node_loss(self) -> bool:
        return self.nodes > 1 and self.method_traits.survives_any_loss

    def describe(self) -> str:
        """Return a one-line job summary for the header of generated files."""
        nodes_text = "1 node" if self.nodes == 1 else f"{self.nodes} nodes"
        workers_text = "1 worker" if self.workers_per_node == 1 else f"{self.workers_per_node} workers"
        return f"{self.name}: {self._describe_method()} on {nodes_text} with {workers_text} each"

    def _describe_method(self) -> str:
        return self.method_traits.method

    def arguments(self, name: str, address: str, port: str | int, rank: str | int, here: str = "") -> list[str]:
        """Return the torchrun arguments for one node.

        Args:
            name: rendezvous id, the same on all nodes; jobs with the same address and port need different names.
            address: address of the first node.
            port: port of torchrun's store on the first node.
            rank: node rank, or a shell variable that holds it, such as `$rank`.
            here: address at which other nodes can reach this node. By default torchrun uses the host name, which often
                resolves to the loopback interface.
        """
        arguments = [
            f"--nnodes={self.nodes}",
            f"--nproc-per-node={self.workers_per_node}",
            f"--max-restarts={self.limits.restarts}",
            f"--rdzv-id={name}",
        ]
        if self.method_traits.rendezvous == "gosgd":
            endpoint_args = ["--rdzv-backend=gosgd", f"--rdzv-endpoint={address}:{port}"]
            endpoint_args += [f"--local-addr={here}"] if here else []
            # Set is_host so that node 0 runs the TCPStore. torchrun would guess from DNS, which may match no node.
            is_host = int(rank == 0) if isinstance(rank, int) else f"$(({rank}==0))"
            # read_timeout limits connecting to the first node; join_timeout only applies once connected.
            rdzv_conf = f"join_timeout={JOIN_TIMEOUT_S},read_timeout={JOIN_TIMEOUT_S},is_host={is_host}"
            return [*arguments, f"--rdzv-conf={rdzv_conf}", *endpoint_args]
        endpoint_args = [f"--node-rank={rank}", f"--master-addr={address}", f"--master-port={port}"]
        return [*arguments, f"--rdzv-conf=timeout={JOIN_TIMEOUT_S}", *endpoint_args]


def check_positive_count(count: int, what: str) -> None:
    if count < 1:
        raise UserError(f"got {count} {what}, expected 1 or more")
