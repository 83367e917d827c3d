"""Builds and validates a multi-node job from a YAML configuration."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from gosgd.configs import LoadedConfig
from gosgd.gossip.methods.custom_code import custom_class
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.launch.cluster.node_job import NodeJob, check_positive_count
from gosgd.launch.errors import print_message
from gosgd.launch.experiments.compare.real_model import count_loader_workers
from gosgd.launch.jobs.cluster_prediction import traffic_warning
from gosgd.launch.jobs.load_config import exchange_options, read_run_config, resolve_run_dir
from gosgd.launch.jobs.resources import required_cpus, required_memory
from gosgd.launch.jobs.yaml_plan import Components, build_components, check_settings
from gosgd.launch.supervisor.job_spec import limits_from_options
from gosgd.trainers.config import RunConfig
from gosgd.trainers.simulation import check_one_host
from gosgd.utils.errors import UserError, one_line

MASTER_PORT = 29500


@dataclass(frozen=True, kw_only=True)
class YamlJob(NodeJob):
    """A multi-node YAML job, validated without building its data or model."""

    _FINISHED_RUN_HINT = "a new directory, or more train.steps"

    run: RunConfig
    loaded: LoadedConfig[RunConfig]
    exchange: MethodConfig

    def setting(self, name: str) -> str:
        return f"run.{name}"

    @cached_property
    def components(self) -> Components:
        """The data and the model, built on this machine. Raises `UserError` if they cannot be built."""
        return build_components(self.loaded, self.gpus)

    def count_loader_workers(self) -> tuple[int, str]:
        """Return the `DataLoader` workers of each process, and the error that may have hidden some."""
        if self.run.loop is not None:
            return count_loader_workers(self.run)
        if (configured := self.run.data.loader_workers) is not None:
            return configured, ""
        try:
            return self.components.data.loader_workers, ""
        except Exception as error:  # the user's code may need files or GPUs that only the nodes have
            return 0, one_line(str(error))

    def memory(self, option: str) -> int:
        """Estimate the RAM per node in bytes by building the model and dataset. Use a fixed default if that fails."""
        if self.run.loop is not None:
            return super().memory(option)
        try:
            components = self.components
        except Exception as error:  # the user's code may need files or GPUs that only the nodes have
            print_message(
                "warning: the job's model or data cannot be built on this machine to estimate the memory:"
                f" {one_line(str(error))}"
            )
            return super().memory(option)
        return required_memory(self.run, components, self.workers_per_node, self.gpus, self.cpus)

    def local_run_dir(self) -> Path:
        return resolve_run_dir(self.loaded, "auto")

    def command(self, file: str, directory: str) -> list[str]:
        """Return the `gosgd train` arguments. The config file already specifies the run directory."""
        return ["train", file, "--resume", "auto"]

    def joining_command(self) -> tuple[list[str], str]:
        """Pass no config file, because a joining node receives the configuration from the running job."""
        return ["train"], "run.dir="


def load_yaml_job(
    config: str,
    overrides: Sequence[str],
    nodes: int,
    workers_per_node: int | None,
    gpus: int | None = None,
    resume: str = "auto",
) -> YamlJob:
    """Load a YAML configuration, validate it for this number of nodes and workers, and return the job.

    Args:
        workers_per_node: worker count on CPU-only nodes; defaults to `run.workers`. Ignored if `gpus` is set.
        gpus: GPUs per node; each worker uses `train.shard` or `train.replicate` GPUs. Implies `run.device: cuda`.
        resume: `never`, `auto` (resume if the run exists), or the directory of an earlier run.

    Raises:
        UserError: the configuration is invalid, or does not allow this number of workers.
    """
    check_positive_count(nodes, "nodes")
    run = read_run_config(config, overrides, resume=resume).config
    if nodes > 1:
        check_one_host(run, f"{nodes} nodes")
    if gpus is not None:
        if run.run.device == "cpu":
            print_message(
                "warning: with run.device: cpu, the GPUs of --gpus-per-node stay idle; add run.device=cuda to use them"
            )
        else:
            overrides = [*overrides, "run.device=cuda"]
        workers_per_node, remainder = divmod(gpus, run.train.processes)
        if remainder:
            setting = f"train.{run.train.processes_key} = {run.train.processes}"
            raise UserError(f"--gpus-per-node: got {gpus} GPUs on a node, expected a multiple of {setting}")
    elif workers_per_node is None:
        workers_per_node = run.run.workers
    check_positive_count(workers_per_node, "workers on a node")
    loaded_config = read_run_config(config, overrides, nodes * workers_per_node, resume)
    run = loaded_config.config
    method, exchange = exchange_options(loaded_config) if run.loop is None else check_settings(loaded_config)
    if not custom_class(method) and (warning := traffic_warning(run, exchange, nodes)):
        print_message(f"warning: {warning}")
    return YamlJob(
        run=run,
        loaded=loaded_config,
        exchange=exchange,
        method_traits=method.traits.for_job(run.exchange.method, exchange),
        limits=limits_from_options(run.run, run.train.threads),
        nodes=nodes,
        workers_per_node=workers_per_node,
        processes_per_node=workers_per_node * run.train.processes,
        gpus=gpus is not None,
        cpus=required_cpus(run, workers_per_node, gpus or 0),
    )
