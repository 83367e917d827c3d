"""Traits of `balanced_sync`: synchronous training that continues when any worker fails."""

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.runtime.traits.peers import FaultTolerantTraits
from gosgd.utils.errors import UserError


class BalancedTraits(FaultTolerantTraits):
    """Traits of synchronous workers with identical training state, so any worker can restore a restarted peer."""

    steps_together = True
    divides_batches = True

    def check_unequal_speeds(self) -> None:
        raise UserError(
            f"--slow does not apply to the synchronous method {self.method}; set --methods to asynchronous methods"
            " such as gosgd"
        )

    def supports_replication(self) -> bool:
        """Return False: grouping processes into DDP workers would be no faster, and would tolerate fewer failures."""
        return False

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Return the global step times the local worker count. Per-worker counters may lag after a failure."""
        return here * (view.common_step() or 0)
