"""Divergence recovery for gossip: the worker rejoins to receive a peer's weights, but keeps its push-sum weight."""

from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.methods.gosgd.algorithm import PushSum
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.weights.flat_parameters import FlatParameters

_NO_WEIGHTS_TIMEOUT_S = 1.0
"""Give up recovering from divergence if no peer has valid weights for this long. Some may still be in transit."""


class WeightRequest:
    """Replaces this worker's diverged weights by asking its peers for theirs."""

    def __init__(self, algorithm: PushSum, flat: FlatParameters) -> None:
        self._algorithm = algorithm
        self._flat = flat
        self._partial_weights: Tensor | None = None

    def wait(self, step: int, patience_s: float, interrupted: Callable[[], bool]) -> RecoveryResult:
        """Wait for a peer's weights. After `patience_s` seconds, return `PENDING`; call again to keep waiting."""
        queue = self._algorithm.queue
        if not queue.status.process_steps:  # before its first step, peers would not send this worker weights again
            return RecoveryResult.IMPOSSIBLE
        if queue.status.state == State.ACTIVE:
            queue.finish()
            queue.status.join_again()
        elif self._partial_weights is not None:  # discard the steps since the last call, which used diverged weights
            self._flat.load(self._partial_weights)
            self._partial_weights = None
        clock = queue.transport.clock
        start_time = clock.polling_time()
        weights_last_seen = start_time
        while True:
            self._algorithm.poll(step)
            if queue.status.state == State.ACTIVE:
                return RecoveryResult.DONE
            now = clock.polling_time()
            if not first_weights.weights_are_lost(queue):
                weights_last_seen = now
            elif not queue.peers or now - weights_last_seen > _NO_WEIGHTS_TIMEOUT_S:
                return RecoveryResult.IMPOSSIBLE
            if interrupted() or weights_last_seen - start_time > patience_s:
                self._partial_weights = self._flat.vector.to("cpu", copy=True)
                return RecoveryResult.PENDING
            clock.idle(0.001)
