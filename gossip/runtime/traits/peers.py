"""The kind of gossip and `async_diloco`: workers that send each other messages, and never wait."""

from __future__ import annotations

import time

from torch import Tensor

from gosgd.gossip.communication.transports.remote.nixl import check_installed
from gosgd.gossip.runtime.traits.base import Failure, Reaction, RejoiningTraits

_PAUSE = 10
"""Time between two answers to messages during an evaluation, as a multiple of the duration of an answer."""


class FaultTolerantTraits(RejoiningTraits):
    """Workers none of which the job depends on."""

    network = "nixl"
    survives_any_loss = True

    def check_network(self) -> None:
        """Check that NIXL is installed."""
        check_installed()

    def react(self, failure: Failure) -> Reaction:
        """Restart the workers, unless the job is ending: they might find no peer that sends them weights."""
        if failure.job_is_ending and failure.others_run:
            return Reaction.CONTINUE
        return Reaction.RESTART

    def final_model_failed(self) -> None:
        """End the job. Otherwise a restarted worker would replace the final model by weights of its own."""
        if self._shard.count == 1:
            self._exchange.release(last=True)


class GossipTraits(FaultTolerantTraits):
    """Workers that send each other messages. No other process has weights, so they keep a copy for restarts."""

    pushes = True
    _answer_at = 0.0

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return whether the job resumes and, for a restarted worker, whether no peer has weights to send yet."""
        if not restarted:
            return resume
        (begun,) = self._shard.agree(self._exchange.view.has_begun())
        return resume and not begun

    def started(self, resumed: bool) -> None:
        """Publish the weights of a resumed worker, or reserve the memory for later publications."""
        if resumed:
            self._exchange.publish()
        elif self._exchange.me.generation == 0:
            self._exchange.allocate_publication()  # before further message slots can take its shared memory

    def checkpoint_is_due(self, job_step: int) -> None:
        """Publish the weights with which the job continues if all its workers die at once."""
        if not self._exchange.status.has_published(job_step):  # an evaluation may have been due at the same step
            self._exchange.publish()

    def evaluation_begins(self) -> None:
        """Answer messages after the first batch."""
        self._answer_at = 0.0

    def between_test_batches(self, own_weights: Tensor) -> None:
        """Answer messages from time to time."""
        exchange = self._exchange
        if exchange.job.clock.simulated:  # the evaluation takes no time, so no message arrives during it
            return
        if self._shard.any(time.monotonic() >= self._answer_at):
            start_time = time.monotonic()
            with exchange.flat.replaced(own_weights):
                exchange.answer()
            self._answer_at = time.monotonic() + _PAUSE * (time.monotonic() - start_time)
