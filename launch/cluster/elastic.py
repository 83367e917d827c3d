"""`gosgd launch --elastic`: the first node begins the job with `--listen`, and all others use `--join`."""

from __future__ import annotations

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
    """The arguments of `gosgd` on each node, as text for a shell. The arguments of the methods are such text, too.

    Attributes:
        file: path of the configuration on the first node.
        directory: path of the run directory on the first node.
    """

    TRIES: ClassVar[int] = 240
    """Number of times that a node asks for the job, 5 s apart, before it gives up."""

    job: NodeJob
    file: str
    directory: str

    def listen(self, address: str) -> str:
        """Return the arguments that begin the job, continue it, or join it again."""
        name, *rest = self.job.command(self.file, self.directory)
        return f"{name} --listen {address} --workers {self.job.workers_per_node} {shlex.join(rest)}"

    def join(self, address: str, directory: str) -> str:
        """Return the arguments that add a node with a run directory of its own."""
        words, prefix = self.job.joining_command()
        return f"{shlex.join(words)} --join {address} --workers {self.job.workers_per_node} {prefix}{directory}"


def check_elastic(job: NodeJob) -> None:
    """Check that nodes can join and leave a job.

    Raises:
        UserError: they cannot.
    """
    if not job.method_traits.survives_any_loss:
        raise UserError(
            f"--elastic: got the method {job.method_traits.method}, which needs a fixed set of nodes; expected"
            f" {METHODS.listed(lambda kind: kind.survives_any_loss)}"
        )


def explain_length(job: NodeJob) -> None:
    """Tell the length or the batch of an elastic job if it differs from that of a job with fixed nodes."""
    if not isinstance(job, YamlJob) or job.nodes == 1:
        return
    if job.method_traits.divides_batches:
        print_message(
            "with --elastic, the global batch size is that of a single node and does not grow when nodes join; set"
            " exchange.batch_size to change it"
        )
    elif steps := job.run.train.steps:
        total = steps * job.workers_per_node
        print_message(
            f"with --elastic, the job takes {total:,} steps in total (train.steps x workers per node), however many"
            " nodes join"
        )
