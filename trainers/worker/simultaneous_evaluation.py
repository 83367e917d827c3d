"""Evaluates asynchronous workers at one instant of simulated time, without waiting for their steps to end.

The worker whose step makes an evaluation due interrupts all others. Each publishes its weights, and the lowest rank,
which comes last, evaluates their average. A straggler therefore delays neither the step nor the time of the result.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor

from gosgd.gossip.methods import Exchange
from gosgd.gossip.simulation.asynchronous_clock import AsynchronousClock
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.worker.evaluation import ConsensusEvaluation
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.step_counts import steps_per_rank


@contextlib.contextmanager
def _keeping_changed_ranges(flat: FlatParameters) -> Iterator[None]:
    """Hide swaps of the weights from a replicated worker, whose broadcast would undo its processes' buffer updates."""
    flat.synchronize()
    changed_ranges = flat.take_changes()
    yield
    flat.take_changes()
    for start, stop in changed_ranges:
        flat.write_back(slice(start, stop))


class SimultaneousEvaluation:
    """One worker's part in the evaluations at the global steps `eval_steps`.

    Args:
        log_during_step: logs the local model's metrics under the last completed step, while the next is in progress.
    """

    def __init__(
        self,
        clock: AsynchronousClock,
        exchange: Exchange,
        evaluation: ConsensusEvaluation,
        sent_bytes: SentBytesCounter,
        eval_steps: range,
        log_during_step: Callable[[dict[str, Any]], None],
    ) -> None:
        self._clock = clock
        self._exchange = exchange
        self._evaluation = evaluation
        self._sent_bytes = sent_bytes
        self._eval_steps = eval_steps
        self._log_during_step = log_during_step
        self._last_eval_step = self._latest_due_step(exchange.counter.job_step)
        # A process computes its step ahead of simulated time, so its model may already hold future weights.
        self._weights_before_step = exchange.flat.vector.clone()
        self._local_tensors_before_step: dict[str, Tensor] = {}
        self._steps_before_step = -1
        self._local_record: dict[str, Any] = {}
        clock.on_interrupt, clock.before_micro_batch = self._take_part, self.before_step

    def _latest_due_step(self, job_step: int) -> int:
        exchange = self._exchange
        # The `job_step` of independent workers is their own step count.
        step = job_step if exchange.traits.rejoins else sum(steps_per_rank(exchange)) // exchange.job.workers
        return step - step % self._eval_steps.step

    def before_step(self) -> None:
        self._weights_before_step.copy_(self._exchange.flat.vector)
        self._local_tensors_before_step = self._copy_local_tensors()
        self._steps_before_step = self._exchange.steps

    def _copy_local_tensors(self) -> dict[str, Tensor]:
        return {name: tensor.detach().clone() for name, tensor in self._exchange.flat.local_tensors().items()}

    def _load_local_tensors(self, values: dict[str, Tensor]) -> None:
        for name, tensor in self._exchange.flat.local_tensors().items():
            tensor.data.copy_(values[name])

    @contextlib.contextmanager
    def _model_before_step(self) -> Iterator[None]:
        future_values = self._copy_local_tensors()
        self._load_local_tensors(self._local_tensors_before_step)
        with self._exchange.flat.replaced(self._weights_before_step):
            yield
        self._load_local_tensors(future_values)

    def after_step(self, job_step: int) -> dict[str, Any]:
        """Run an evaluation if one is due. Return the local model's metrics, if it was evaluated after its update."""
        step = self._latest_due_step(job_step)
        if step > self._last_eval_step and step in self._eval_steps:
            self._clock.interrupt_all()
        record, self._local_record = self._local_record, {}
        return record

    def _take_part(self) -> None:
        exchange = self._exchange
        self._last_eval_step = step = self._latest_due_step(exchange.counter.job_step)
        is_computing = exchange.steps == self._steps_before_step
        current_weights = self._model_before_step() if is_computing else contextlib.nullcontext()
        with _keeping_changed_ranges(exchange.flat), current_weights:
            self._sent_bytes.share()
            exchange.snapshots.publish_without_recovery()
            self._evaluate_local_model(step)
            if is_computing and self._local_record:
                self._log_during_step(self._local_record)
                self._local_record = {}
            if exchange.evaluates():
                self._evaluation.evaluate_published(step)

    def _evaluate_local_model(self, step: int) -> None:
        if self._local_record:
            self._local_record["eval_step"] = step  # this worker still waits for the same exchange
        elif record := self._evaluation.evaluate_local_model(step, is_final=False):
            self._local_record = record | {"eval_simulated_seconds": self._clock.now()}
