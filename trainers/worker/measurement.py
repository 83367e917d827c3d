"""Runs an `Evaluator` on the weights that the model holds, until it ends or a shutdown interrupts it."""

from collections.abc import Iterator
from typing import Any

from gosgd.gossip.communication.deadline import Cancelled
from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.torch_settings.rng_state import snapshot_rng
from gosgd.trainers.worker.evaluator import Evaluator, MetricSums


class Measurement:
    """Every evaluation of a worker goes through `sums`.

    Args:
        stop_policy: polled before every batch for a shutdown request.

    Attributes:
        is_aborted: whether a shutdown has interrupted an evaluation.
        is_training_over: lets a stop signal abort an evaluation at once. Resuming the run repeats the final one.
    """

    def __init__(self, exchange: Exchange, evaluator: Evaluator, stop_policy: StopPolicy) -> None:
        self._exchange = exchange
        self._evaluator = evaluator
        self._stopping = stop_policy
        self._shard = exchange.job.shard or Shard()
        self._deadline = exchange.transport.deadline
        self.is_aborted = self.is_training_over = False

    def metrics(self, batches: Iterator[Any]) -> dict[str, float] | None:
        """Return the model's mean metrics on `batches`, or None if a shutdown interrupts the evaluation."""
        sums = self.sums(batches)
        return None if sums is None else self._evaluator.metrics([sums])

    def sums(self, batches: Iterator[Any]) -> MetricSums | None:
        restore_rng = snapshot_rng(self._exchange.flat.vector.device)
        try:
            return self._evaluator.measure(self._interruptible_batches(batches))
        except Cancelled:
            self.is_aborted = True
            return None
        finally:
            self._deadline.interrupts_python = False
            restore_rng()  # a stochastic model or a custom DataLoader would otherwise change the rest of the training

    def _interruptible_batches(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Raise `Cancelled` at the deadline, also within a batch, which may be a user's whole evaluation function."""
        deadline = self._deadline
        for batch in batches:
            if self._stopping.requested() and self._shard.any(self.is_training_over or deadline.has_passed):
                raise Cancelled
            deadline.interrupts_python = self._shard.count == 1  # shards must leave their collectives together
            yield batch
            if deadline.interrupts_python:
                deadline.interrupts_python = False
                deadline.check()  # the function may have caught the exception, and returned a partial result
