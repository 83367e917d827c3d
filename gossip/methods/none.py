"""The baseline without communication: every worker trains an independent model."""

from typing import Literal

from gosgd.gossip.communication.membership.published_weights import consensus_of
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication_matrices import Schedule
from gosgd.gossip.methods.base import METHODS, Exchange
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.trace import worker_name
from gosgd.utils.errors import UserError


class NoneConfig(MethodConfig):
    """Options of `none`, in which workers train without communicating."""

    method: Literal["none"] = "none"

    def exchanges(self, workers: int) -> Schedule:
        return []


@METHODS.register(NoneConfig)
class NoExchange(Exchange):
    """No communication during training; after it, the final model is the mean of the workers' weights."""

    Options = NoneConfig

    def _open_transport(self) -> Transport:
        if self.job.hosts is not None:
            raise UserError(
                "exchange method none cannot run on several hosts, because no worker could compute the consensus"
                " model; use one host, or persyn with tau equal to the number of steps"
            )
        return super()._open_transport()

    def _weights_ready(self) -> None:
        super()._weights_ready()
        self.added.stopping_reasons.clear()  # the user wants the workers to train apart
        self.added.compares_copies = False
        self.publishing.allocate()  # shared memory through which the workers' final weights are averaged

    def step(self) -> None:
        self.count_step()

    def stats(self) -> dict[str, float | None]:
        return {"sent_bytes": 0} | super().stats()

    def _leave(self, timeout_s: float) -> bool:
        self.snapshots.publish()
        self.status.become_gone()
        if self.view.awaited_founders():
            return False  # a worker that is still starting up will compute the final model
        peers = [worker_id for worker_id in self.view.members() if worker_id != self.me]
        if not all(self.view.status(worker_id).gone or self.view.dead(worker_id) for worker_id in peers):
            return False
        if not self.job.directory.claim("last"):  # break the tie if two workers finish simultaneously
            return False
        snapshots = self.snapshots.published()
        for block in range(self.transport.spec.blocks):
            self.flat.vector[self.transport.spec.part(block)] = consensus_of(self.snapshots.published(block))
        self.tracer.write_back(
            "blend", terms={worker_name(snapshot.member): 1 / len(snapshots) for snapshot in snapshots}
        )
        return True
