"""Decides when each of the checks for a loop's mistakes runs."""

import contextlib
import logging
from collections.abc import Iterator, Sequence

from torch import nn

from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.lifecycle.resume_request import request_resume
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.loop.batch_checks import GradientComparison
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.learning_rate_checks import CollapseWatch, RateComparison, check_epoch_schedulers
from gosgd.trainers.loop.restart_checks import OwnLoaders
from gosgd.trainers.loop.state import LoopTrainingState
from gosgd.utils.checks import Checks

_log = logging.getLogger("gosgd")
_MISCOUNTED_STEPS = 3
"""A single step may draw another batch, for example in place of a damaged one."""


class LoopChecks:
    """Create it right before the first step. The followers of `train.replicate` have no `exchange`."""

    def __init__(
        self,
        context: LoopContext,
        exchange: Exchange | None,
        flat: FlatParameters,
        shard: Shard,
        state: LoopTrainingState,
        modules: Sequence[nn.Module],
    ) -> None:
        run, job = context.run, context.job
        self._exchange, self._state, self._batches = exchange, state, state.batches
        self._progress, self._modules, self._checks = context.progress, modules, job.checks
        self._resume_checks = Checks(job.checks.allowed)  # which raise at once: a checkpoint would store the mistake
        self._own_loaders: OwnLoaders | None = None
        self._job, self._has_requested_resume = job, False
        self._miscounted_steps = 0
        self.gradients = GradientComparison(flat.parameters, job, shard)
        self._rates: RateComparison | None = None
        if exchange is not None:
            optimizers, schedule_steps = state.loop_optimizers, context.progress.schedule_steps
            check_epoch_schedulers(optimizers.step_schedulers, run.train.epochs, state.steps, job.checks)
            if optimizers.step_schedulers:
                optimizers.after_advance = CollapseWatch(optimizers.all, schedule_steps, job.checks).observe
        if exchange is not None and job.workers > 1:
            attempt = 0 if exchange.traits.rejoins else exchange.me.generation
            self._rates = RateComparison(exchange.job, state.loop_optimizers.all, state.steps, attempt)
        if flat.untrained and ":" in str(getattr(run.exchange, "rule", "")):
            _log.warning(
                "exchange.rule also acts on %s, which no optimizer trains; if the rule has an outer optimizer, it must"
                " only average the tensors in self.untrained",
                next(iter(flat.untrained)),
            )

    @contextlib.contextmanager
    def iteration(self) -> Iterator[None]:
        state, exchange, position = self._state, self._exchange, self._progress.step
        if exchange is not None and (not self._batches or any(batches.drawn_early for batches in self._batches)):
            state.inputs.begin_iteration(position, self._modules)
        # A restarted worker may draw the batch with which another one has begun.
        is_new_job = exchange is not None and exchange.steps == state.iterations and not exchange.me.generation
        with self.gradients.iteration(is_new_job):
            yield
        if exchange is None:
            return
        position = self._progress.step  # a worker of `balanced_sync` may have caught up
        self._check_data_position(position)
        self._check_schedule_position(position)
        self._test_suspicions()
        self._check_batches_per_step()
        if self._rates is not None:
            self._rates.end_iteration(position)

    def end(self) -> None:
        if self._rates is not None:
            self._rates.close()

    def _suspect(self, check: str, problem: str) -> None:
        """A finished job has often ended a cycle, so its extension only raises a suspicion."""
        state = self._state
        if check not in self._checks.allowed and state.suspicions.is_proved(check) and not state.is_extended:
            self._resume_checks.fail(check, problem)

    def _test_suspicions(self) -> None:
        """Have the launcher resume the job once more, from a step at which no cycle begins."""
        state, suspected = self._state, self._state.suspicions.current
        if not suspected or self._has_requested_resume or not state.iterations:
            return
        state.inputs.read_pending()
        first_values = {"schedule_position": state.first_rates, "stream_position": state.inputs.first}
        if not all(first_values[check].value and first_values[check].is_current for check in suspected):
            self._has_requested_resume = True
            request_resume(self._job)

    def _check_data_position(self, position: int) -> None:
        state = self._state
        if not state.is_restored or state.iterations > 1:
            return
        if self._own_loaders is None:
            self._own_loaders, has_begun_again = OwnLoaders(position), state.inputs.read_pending()
        else:
            has_begun_again, self._own_loaders = self._own_loaders.have_begun_again(), None
        if has_begun_again:
            self._suspect(
                "stream_position",
                f"the loop's data begins again at step {position}, so samples would be repeated and others skipped;"
                " pass a DataLoader to worker.batches, keep the position of another loader in the state= of"
                " worker.attach, and draw each batch inside the step that trains on it",
            )

    def _check_schedule_position(self, position: int) -> None:
        state = self._state
        # Reading a rate that is a tensor would wait for the device.
        rates = [
            group["lr"] for group in state.loop_optimizers.unscheduled_groups() if isinstance(group.get("lr"), float)
        ]
        if state.first_rates.observe(position, list(map(float, rates))) and state.is_restored and not state.iterations:
            self._suspect(
                "schedule_position",
                f"the learning rate is that of the job's first step again at step {position}, so its schedule has begun"
                " again; compute it from worker.step, or keep its counter in the state= of worker.attach",
            )

    def _check_batches_per_step(self) -> None:
        if not (self._batches and self._progress.uses_epochs):
            return
        drawn, declared = self._batches[0].drawn_in_step, self._batches[0].batches_per_step
        self._miscounted_steps = 0 if drawn in (0, declared) else self._miscounted_steps + 1
        if self._miscounted_steps == _MISCOUNTED_STEPS:
            self._checks.fail(
                "batches_per_step",
                f"got steps that draw {drawn} batches, expected {declared}, on which the length of an epoch depends;"
                f" call worker.batches(..., batches_per_step={drawn})",
            )
