"""Keeps the weights of a worker usable: notices that they have diverged, and has them replaced."""

from __future__ import annotations

from collections.abc import Callable

from gosgd.gossip.runtime.health.recovery import DivergedError, Recovery, RecoveryResult
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.divergence import DivergenceWatch
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard


class WeightGuard:
    """Guards the weights of one worker.

    Args:
        replace: tries to give the worker the weights of a peer or a server; None if the method has no such weights.
        trains: returns whether the worker is a part of the job now. Only then can its weights be replaced.
        give_up: leaves the job after a divergence from which the worker cannot recover.
    """

    def __init__(
        self,
        job: Job,
        flat: FlatParameters,
        replace: Callable[[], RecoveryResult] | None,
        trains: Callable[[], bool],
        give_up: Callable[[], None],
    ) -> None:
        self._flat = flat
        self._trains = trains
        self._give_up = give_up
        self.watch = DivergenceWatch(flat, job.shard or Shard())
        self.recovery = Recovery(job, self.watch, replace)

    def after_step(self, step: int, process_steps: int) -> None:
        """Check the weights if the cheap look after a local step gives a reason to."""
        if self.watch.after_step(process_steps) or self.recovery.pending:
            self.check(step)

    def check(self, step: int) -> bool:
        """Replace the weights if they have diverged, and return whether they are good. This waits for the device.

        Raises:
            DivergedError: they cannot be replaced. The worker has left the job.
        """
        self._flat.synchronize()
        if not self._trains():
            return self._flat.nonfinite() is None
        try:
            return self.recovery.run(step)
        except DivergedError:
            self._give_up()
            raise
