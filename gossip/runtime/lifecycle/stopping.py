"""The step before which a worker stops after a signal: its next one, or one that all workers agree on."""

from __future__ import annotations

import logging
from collections.abc import Callable

from gosgd.gossip.runtime.lifecycle.stop_barrier import StopBarrier
from gosgd.gossip.weights.sharded_replicas import Shard

_log = logging.getLogger("gosgd")


class Stopping:
    """Stops a worker before its next step, whatever the other workers do.

    All processes of a sharded worker must make the same calls, and they get the same answers.

    Args:
        interrupted: returns whether this process has received a stop signal.
    """

    def __init__(self, shard: Shard, interrupted: Callable[[], bool]) -> None:
        self._shard = shard
        self._interrupted = interrupted

    def requested(self) -> bool:
        """Return whether this worker has been asked to stop."""
        (requested,) = self._shard.agree(self._interrupted())
        return bool(requested)

    def stops_before(self, step: int) -> bool:
        """Return whether the worker stops instead of making a step. Call this once before every step."""
        return self.requested()

    def explains_failed_step(self) -> bool:
        """Return whether an error in a step may be the result of another worker's stop."""
        return False

    def close(self) -> None:
        """Release what the decision needed."""


class StoppingTogether(Stopping):
    """Stops all workers before the same step, so that none of them waits alone in a collective operation.

    Args:
        barrier: shared by all processes of the job.
    """

    def __init__(self, shard: Shard, interrupted: Callable[[], bool], barrier: StopBarrier) -> None:
        super().__init__(shard, interrupted)
        self._barrier = barrier

    def requested(self) -> bool:
        """Return whether any worker has been asked to stop."""
        if self._interrupted():
            self._barrier.request()
        (requested,) = self._shard.agree(self._barrier.requested)
        return bool(requested)

    def stops_before(self, step: int) -> bool:
        """Return whether all workers stop instead of making a step."""
        self.requested()  # passes a signal on to the other workers
        try:
            return not self._barrier.begin(step)
        except TimeoutError as error:
            _log.warning("%s", error)
            return True

    def explains_failed_step(self) -> bool:
        """Return whether a stop was requested: when one worker stops, a running operation fails in the others."""
        return self._barrier.requested

    def close(self) -> None:
        """End the thread of the barrier."""
        self._barrier.close()
