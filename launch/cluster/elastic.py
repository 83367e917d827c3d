"""`gosgd launch --elastic`: the first node starts the job with `--listen`, and the other nodes use `--join`."""

import shlex
from dataclasses import dataclass
from typing import ClassVar

from gosgd.gossip.methods import METHODS
from gosgd.launch.cluster.node_job import NodeJob
from gosgd.launch.cluster.yaml_job import YamlJob
from gosgd.launch.errors import print_message
from gosgd.utils.errors import UserError


@dataclass(frozen=True)
class ElasticCommands:
    """Builds the `gosgd` command-line arguments for each node of an elastic job. Callers must shell-quote their inputs.

    Attributes:
        file: path of the configuration on the first node.
        directory: path of the run directory on the first node.
    """

    TRIES: ClassVar[int] = 240  # maximum attempts by a node to connect to the job, at 5 s intervals

    job: NodeJob
    file: str
    directory: str

    def listen(self, address: str) -> str:
        """Return the command-line arguments for the first node, which accepts other nodes at `address`."""
        subcommand, *args = self.job.command(self.file, self.directory)
        return f"{subcommand} --listen {address} --workers {self.job.workers_per_node} {shlex.join(args)}"

    def join(self, address: str, directory: str) -> str:
        """Return the command-line arguments for a node that joins the job at `address` and writes to `directory`."""
        arguments, dir_flag = self.job.joining_command()
        return f"{shlex.join(arguments)} --join {address} --workers {self.job.workers_per_node} {dir_flag}{directory}"


def check_elastic_support(job: NodeJob) -> None:
    """Raise a `UserError` if the exchange method does not allow nodes to join and leave."""
    if not job.method_traits.survives_any_loss:
        raise UserError(
            f"--elastic: got the method {job.method_traits.method}, which needs a fixed set of nodes; expected"
            f" {METHODS.listed(lambda traits: traits.survives_any_loss)}"
        )


def print_elastic_notice(job: NodeJob) -> None:
    """Print how `--elastic` changes the total step count or global batch size compared with a fixed set of nodes."""
    if not isinstance(job, YamlJob) or job.nodes == 1:
        return
    if job.method_traits.divides_batches:
        print_message(
            "with --elastic, the global batch size is that of a single node and does not grow when nodes join; set"
            " exchange.batch_size to change it"
        )
    elif steps := job.run.train.steps:
        num_steps = steps * job.workers_per_node
        print_message(
            f"with --elastic, the job takes {num_steps:,} steps in total (train.steps x workers per node), however many"
            " nodes join"
        )
