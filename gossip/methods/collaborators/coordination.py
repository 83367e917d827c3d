"""What the trainer does together with its peers between steps: it evaluates, votes and stops."""

import contextlib
import time
from collections.abc import Callable
from typing import Any

from torch import Tensor

from gosgd.gossip.communication.transports.remote.final_samples import FinalSamples
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.methods.collaborators.departure import Departure
from gosgd.gossip.methods.collaborators.participant import Participant
from gosgd.gossip.runtime.lifecycle.evaluation_barrier import heartbeats
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy
from gosgd.gossip.weights.sharded_replicas import Shard

_HEARTBEAT_S = 1.0
_POLL_INTERVAL_FACTOR = 10
"""Interval between message polls during evaluation, as a multiple of the time that one poll takes."""


class Coordination:
    """For workers that never wait for each other. The synchronous methods have subclasses."""

    def __init__(self, exchange: Participant, departure: Departure) -> None:
        self._exchange, self._departure = exchange, departure
        self._shard = exchange.job.shard or Shard()
        self._answer_at = 0.0

    def gather_at_step(self, value: Any) -> list[Any] | None:
        """All-gather a JSON value, or return None if there is no working process group."""
        return None

    def evaluation_is_due(self, evaluates: bool, evaluate: Callable[[], None]) -> None:
        """Call this at an evaluation step, after this worker has published its weights.

        Args:
            evaluates: whether this is the worker that evaluates the average of all snapshots.
            evaluate: callback that evaluates immediately. If unused, the trainer evaluates once all snapshots exist.
        """
        if evaluates:
            self._exchange.publishing.published(0)  # for its side effect: it starts fetching from other hosts

    def evaluating(self) -> contextlib.AbstractContextManager[None]:
        """Keep the peers from giving up on this worker. Collective workers all enter this, and leave together."""
        traits = self._exchange.traits
        if traits.rejoins and not traits.steps_together:  # `balanced_sync` sends its own heartbeats
            return heartbeats(self._exchange.status.advance_heartbeat, _HEARTBEAT_S)
        return contextlib.nullcontext()

    def evaluation_begins(self) -> None:
        """Let the first call of `between_test_batches` answer the peers."""
        self._answer_at = 0.0

    def between_test_batches(self, own_weights: Tensor) -> None:
        """Pause an evaluation of other weights periodically to handle peers' messages, with `own_weights` loaded."""
        exchange = self._exchange
        if not exchange.traits.pushes or exchange.job.clock.simulated:  # no message arrives without simulated time
            return
        if self._shard.any(time.monotonic() >= self._answer_at):
            start_time = time.monotonic()
            with exchange.flat.replaced(own_weights):
                exchange.answer()
            self._answer_at = time.monotonic() + _POLL_INTERVAL_FACTOR * (time.monotonic() - start_time)

    def broadcast_weights(self, source: int, weights: Tensor | None) -> contextlib.AbstractContextManager[None]:
        """Temporarily load rank `source`'s `weights` on all synchronous workers, unless theirs are always equal."""
        return contextlib.nullcontext()

    def stopping(self, interrupted: Callable[[], bool], grace_s: float) -> StopPolicy:
        """Return the object that decides when this worker stops, within `grace_s` after `interrupted` turns true."""
        return StopPolicy(self._shard, interrupted)

    def request_final_samples(self, interrupted: Callable[[], bool]) -> FinalSamples | None:
        """Ask remote workers for samples of their last weights, unless `Snapshots.consensus` can do without."""
        exchange, transport = self._exchange, self._exchange.transport
        if exchange.options.evaluates_other_hosts and isinstance(transport, MultiHost) and not exchange.job.elastic:
            return FinalSamples(transport, exchange.flat, interrupted)
        return None

    def evaluate_and_leave(
        self, evaluate: Callable[[bool], None], all_leave: bool, timeout_s: float, stay: bool
    ) -> bool:
        """Call `Departure.leave`. Synchronous workers also run `evaluate` together before they disconnect."""
        if all_leave and self._exchange.traits.steps_together:
            evaluate(True)
        return self._departure.leave(timeout_s, stay)
