"""Checks a worker's weights after each step, and replaces them if they are non-finite or have exploded."""

from collections.abc import Callable

from gosgd.gossip.runtime.health.recovery import DivergedError, Recovery
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.divergence import DivergenceMonitor
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard


class WeightGuard:
    """Monitors a worker's weights and triggers recovery when they diverge.

    Args:
        trains: returns whether the worker is still exchanging weights. If not, no recovery is attempted.
        give_up: callback that removes this worker from the job if recovery fails.
    """

    def __init__(self, job: Job, flat: FlatParameters, trains: Callable[[], bool], give_up: Callable[[], None]) -> None:
        self._flat = flat
        self._is_training = trains
        self._leave_job = give_up
        self.watch = DivergenceMonitor(flat, job.shard or Shard())
        self.recovery = Recovery(job, self.watch)

    def after_step(self, step: int, process_steps: int) -> None:
        """Check all weights if a quick test suggests NaN or exploding values, or if a recovery is still under way."""
        if self.watch.after_step(process_steps) or self.recovery.pending:
            self.check(step)

    def is_healthy(self) -> bool:
        """Like `check`, but never start a recovery."""
        self._flat.synchronize()
        return not self.recovery.pending and self.watch.is_healthy()

    def check(self, step: int) -> bool:
        """Replace the weights if they have diverged, and return whether they are healthy. Synchronizes the device.

        If recovery is impossible, the worker leaves the job and `DivergedError` is raised.
        """
        self._flat.synchronize()
        if not self._is_training():
            return self._flat.nonfinite() is None
        try:
            return self.recovery.run(step)
        except DivergedError:
            self._leave_job()
            raise
