"""Decides at which step a worker stops after a signal: immediately, or at a step agreed with all workers."""

import logging
from collections.abc import Callable

from gosgd.gossip.runtime.lifecycle.stop_barrier import StopBarrier
from gosgd.gossip.weights.sharded_replicas import Shard

_log = logging.getLogger("gosgd")


class StopPolicy:
    """Stops a worker before its next step, independently of the other workers.

    Most methods are collective over the processes of a sharded worker, and return the same result on all of them.

    Args:
        interrupted: returns whether this process has received a stop signal.
    """

    def __init__(self, shard: Shard, interrupted: Callable[[], bool]) -> None:
        self._shard = shard
        self._interrupted = interrupted

    def poll(self) -> bool:
        """Return whether this process knows of a request to stop. Any thread may call this alone."""
        return self._interrupted()

    def requested(self) -> bool:
        """Return whether this worker has been asked to stop."""
        (requested,) = self._shard.agree(self.poll())
        return bool(requested)

    def stops_before(self, step: int) -> bool:
        """Return whether the worker should stop instead of taking this step. Call this once before every step."""
        return self.requested()

    def explains_failed_step(self) -> bool:
        """Return whether an error during a step may have been caused by another worker shutting down."""
        return False

    def close(self) -> None:
        """Release any resources, such as background threads."""


class SynchronizedStopPolicy(StopPolicy):
    """Stops all workers before the same step, so that no worker hangs in a collective operation."""

    def __init__(self, shard: Shard, interrupted: Callable[[], bool], barrier: StopBarrier) -> None:
        super().__init__(shard, interrupted)
        self._barrier = barrier

    def poll(self) -> bool:
        """Return whether any worker has been asked to stop."""
        if self._interrupted():
            self._barrier.request()
        return self._barrier.requested

    def stops_before(self, step: int) -> bool:
        self.requested()  # propagates a local stop signal to the other workers
        try:
            return not self._barrier.begin(step)
        except TimeoutError as error:
            _log.warning("%s", error)
            return True

    def explains_failed_step(self) -> bool:
        """Return whether a stop was requested, because an exiting worker makes its peers' collectives fail."""
        return self._barrier.requested

    def close(self) -> None:
        self._barrier.close()
