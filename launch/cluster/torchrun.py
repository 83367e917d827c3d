"""Checks a job for several nodes and builds the torchrun arguments of each node.

torchrun has two kinds of rendezvous. With the static one each node has a fixed rank, so that a node can restart alone.
With c10d all workers restart together, as collective methods require, and get new ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from gosgd.configs import Loaded, dump, load
from gosgd.configs.atomic_files import private_folder
from gosgd.configs.errors import UserError
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.supervision import Supervision
from gosgd.launch.cluster.control_characters import refuse_control_characters
from gosgd.launch.errors import say
from gosgd.launch.load_config import exchange_options, read, run_folder
from gosgd.trainers.config import Run
from gosgd.trainers.run_directory import RunDirectory

PORT = 29500
JOIN_S = 600
"""Seconds for which torchrun waits for the other nodes."""


@dataclass(frozen=True)
class ClusterJob:
    """A job for several nodes, checked without its data and model.

    Attributes:
        loaded: the configuration with the total number of workers.
        method: exchange class.
        exchange: options of the method.
        nodes: number of nodes.
        workers_per_node: number of workers on each node.
        gpus: whether each worker has a GPU.
    """

    loaded: Loaded[Run]
    method: type[Exchange]
    exchange: MethodConfig
    nodes: int
    workers_per_node: int
    gpus: bool

    @property
    def run(self) -> Run:
        """The configuration."""
        return self.loaded.config

    @property
    def cpus(self) -> int:
        """CPUs per node: threads and loader processes of each worker, and one for each GPU."""
        loader_processes = getattr(self.run.data, "loader_workers", 0) or 0
        return self.processes_per_node * (self.run.train.threads + loader_processes + self.gpus)

    @property
    def processes_per_node(self) -> int:
        """Training processes on each node; each uses a GPU if there are any."""
        return self.workers_per_node * self.run.train.shard

    @property
    def supervision(self) -> Supervision:
        """How the processes of the exchange method are started and restarted."""
        return self.method.supervision(self.run.exchange.method, self.exchange)

    @property
    def network(self) -> str:
        """What carries the weights between the nodes; see `Supervision.network`."""
        return self.supervision.network if self.nodes > 1 else "none"

    @property
    def survives_node_loss(self) -> bool:
        """Whether the other nodes train on if one fails."""
        return self.nodes > 1 and self.supervision.survives_any_loss

    def describe(self) -> str:
        """First line of generated files."""
        nodes = "1 node" if self.nodes == 1 else f"{self.nodes} nodes"
        workers = "1 worker" if self.workers_per_node == 1 else f"{self.workers_per_node} workers"
        return f"{self.run.name}: {self.run.exchange.method} on {nodes} with {workers} each"

    def arguments(self, name: str, address: str, port: str | int, rank: str | int, here: str = "") -> list[str]:
        """Arguments of torchrun on one node.

        Args:
            name: rendezvous id, the same on all nodes; jobs with the same address and port need different names.
            address: address of the first node.
            port: port of torchrun's store on the first node.
            rank: rank of the node; collective methods ignore it without `here`.
            here: name or address under which the others reach the node. Without it torchrun relies on the host's name,
                which often resolves to the loopback interface.
        """
        arguments = [
            f"--nnodes={self.nodes}",
            f"--nproc-per-node={self.workers_per_node}",
            f"--max-restarts={self.run.run.restarts}",
            f"--rdzv-id={name}",
        ]
        if self.supervision.rendezvous == "c10d":
            endpoint = ["--rdzv-backend=c10d", f"--rdzv-endpoint={address}:{port}"]
            endpoint += [f"--local-addr={here}"] if here else []
            first = f",is_host={int(rank == 0)}" if here else ""
            # join_timeout applies only after the connection to the first node, whose limit is read_timeout.
            return [*arguments, f"--rdzv-conf=join_timeout={JOIN_S},read_timeout={JOIN_S}{first}", *endpoint]
        endpoint = [f"--node-rank={rank}", f"--master-addr={address}", f"--master-port={port}"]
        return [*arguments, f"--rdzv-conf=timeout={JOIN_S}", *endpoint]


def check_job(
    config: str,
    overrides: Sequence[str],
    nodes: int,
    workers_per_node: int | None,
    gpus: int | None = None,
    resume: str = "auto",
) -> ClusterJob:
    """Check a configuration for a number of nodes and workers.

    Args:
        config: a YAML file or the name of a recipe.
        overrides: `key=value` each.
        nodes: number of nodes.
        workers_per_node: for nodes without GPUs; `run.workers` if neither this nor `gpus` is given.
        gpus: GPUs per node, with one worker for every `train.shard` of them.
        resume: see `gosgd train`; the jobs of SLURM and Kubernetes always have `auto`.

    Raises:
        UserError: the configuration is invalid, or does not allow this number of workers.
    """
    if nodes < 1:
        raise UserError(f"got {nodes} nodes, expected 1 or more")
    run = read(config, overrides, resume=resume).config
    if gpus is not None:
        workers_per_node, rest = divmod(gpus, run.train.shard)
        if rest:
            raise UserError(f"got {gpus} GPUs on a node, expected a multiple of train.shard = {run.train.shard}")
    elif workers_per_node is None:
        workers_per_node = run.run.workers
    if workers_per_node < 1:
        raise UserError(f"got {workers_per_node} workers on a node, expected 1 or more")
    loaded = read(config, overrides, nodes * workers_per_node, resume)
    method, exchange = exchange_options(loaded)
    return ClusterJob(loaded, method, exchange, nodes, workers_per_node, gpus is not None)


def prepare_directory(job: ClusterJob) -> RunDirectory:
    """Create the run directory, to which the launch files are written.

    Raises:
        UserError: the path contains a control character, or the directory cannot be created or written to, belongs to
            another user, or contains a finished run of the same length.
    """
    folder = run_folder(job.loaded, "auto")
    refuse_control_characters("run.dir", folder)
    directory = RunDirectory(folder)
    directory.check(resume=True)
    if directory.resolved.is_file():
        train, before = job.run.train, load(directory.resolved, [], Run).config.train
        same_length = (train.steps, train.epochs) == (before.steps, before.epochs)
        if same_length and directory.summary_of_last_job().get("interrupted") is False:
            raise UserError(
                f"run.dir: got {directory.path}, whose run is finished; expected a new directory, or more train.steps"
            )
        say(f"the job continues the run in {directory.path}")
    try:
        private_folder(directory.path)
        directory.check_owner()
        private_folder(directory.logs)
    except OSError as error:
        raise UserError(f"run.dir: got {directory.path}, which cannot be created ({error.strerror})") from None
    return directory


def resolved_config(job: ClusterJob, directory: str) -> str:
    """The configuration as YAML with all defaults.

    Args:
        directory: run directory as seen by the workers.
    """
    return dump(job.run.model_copy(update={"run": job.run.run.model_copy(update={"dir": directory})}))
