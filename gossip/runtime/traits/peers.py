"""Traits of GoSGD, `async_diloco` and `p2p`, whose workers exchange asynchronous peer-to-peer messages."""

from gosgd.gossip.communication.transports.remote.nixl import check_installed
from gosgd.gossip.runtime.traits.base import Failure, Reaction, RejoiningTraits


class FaultTolerantTraits(RejoiningTraits):
    """Traits of methods that survive the failure of any worker."""

    network = "nixl"
    survives_any_loss = True

    def check_network(self) -> None:
        """Check that NIXL is installed."""
        check_installed()

    def react(self, failure: Failure) -> Reaction:
        """Restart failed workers, except near the end of the job, when no peer may be left to send them weights."""
        if failure.job_is_ending and failure.others_run:
            return Reaction.CONTINUE
        return Reaction.RESTART


class GossipTraits(FaultTolerantTraits):
    """Traits of peer-to-peer methods. Without a parameter server, restarts rely on the workers' weight snapshots."""

    pushes = True

    def react(self, failure: Failure) -> Reaction:
        """If all weights are lost, resume the job, which also restores the optimizers and the position in the data."""
        if failure.only_checkpoints_remain and not failure.has_final_model:
            return Reaction.RESTART_ALL
        return super().react(failure)
