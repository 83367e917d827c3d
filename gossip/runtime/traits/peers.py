"""Traits of GoSGD, `async_diloco` and `p2p`, whose workers exchange asynchronous peer-to-peer messages."""

import time

from torch import Tensor

from gosgd.gossip.communication.transports.remote.nixl import check_installed
from gosgd.gossip.runtime.traits.base import Failure, Reaction, RejoiningTraits

_POLL_INTERVAL_FACTOR = 10
"""Interval between message polls during evaluation, as a multiple of the time that one poll takes."""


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

    def final_model_failed(self) -> None:
        """Mark the job as finished, so that a restarted worker cannot overwrite the final model."""
        if self._shard.count == 1:
            self._exchange.release(last=True)


class GossipTraits(FaultTolerantTraits):
    """Traits of peer-to-peer methods. Without a parameter server, restarts rely on the workers' weight snapshots."""

    pushes = True
    _answer_at = 0.0

    def react(self, failure: Failure) -> Reaction:
        """If all weights are lost, resume the job, which also restores the optimizers and the position in the data."""
        if failure.only_checkpoints_remain and not failure.has_final_model:
            return Reaction.RESTART_ALL
        return super().react(failure)

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Load a checkpoint when resuming, unless this worker was restarted and a peer can already send it weights."""
        if not restarted:
            return resume
        (begun,) = self._shard.agree(self._exchange.view.has_begun())
        return resume and not begun

    def started(self, resumed: bool) -> None:
        """Share a snapshot of resumed weights for crash recovery. In a new job, only reserve memory for snapshots."""
        if resumed:
            self._exchange.publish()
        elif self._exchange.me.generation == 0:
            self._exchange.allocate_publication()  # allocate now, before message buffers use up the shared memory

    def checkpoint_is_due(self, job_step: int) -> None:
        """Publish a weight snapshot, from which the job can recover if all workers fail at once."""
        if not self._exchange.status.has_published(job_step):  # an evaluation at this step may have taken a snapshot
            self._exchange.publish()

    def evaluation_begins(self) -> None:
        """Reset the timer, so that incoming messages are handled after the first evaluation batch."""
        self._answer_at = 0.0

    def between_test_batches(self, own_weights: Tensor) -> None:
        """Periodically pause the evaluation to handle peers' messages, with `own_weights` loaded in the model."""
        exchange = self._exchange
        if exchange.job.clock.simulated:  # evaluation takes no simulated time, so no messages can arrive
            return
        if self._shard.any(time.monotonic() >= self._answer_at):
            start_time = time.monotonic()
            with exchange.flat.replaced(own_weights):
                exchange.answer()
            self._answer_at = time.monotonic() + _POLL_INTERVAL_FACTOR * (time.monotonic() - start_time)
