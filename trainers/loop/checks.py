"""Decides when each of the warnings about a loop's likely mistakes is checked."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator

from torch.optim.lr_scheduler import CyclicLR
from torch.utils.data import DataLoader, IterableDataset, Sampler

from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.loop.batch_checks import GradientComparison, warn_of_own_data_loader
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.learning_rate_checks import CollapseWatch, RateComparison, learning_rates
from gosgd.trainers.loop.state import LoopTrainingState

_log = logging.getLogger("gosgd")
_RESUMES_DATA = DataLoader, IterableDataset, Sampler


class LoopChecks:
    """Create it right before the first step. The followers of `train.replicate` have no `exchange`."""

    def __init__(
        self,
        context: LoopContext,
        exchange: Exchange | None,
        flat: FlatParameters,
        shard: Shard,
        state: LoopTrainingState,
    ) -> None:
        run, job = context.run, context.job
        self._exchange, self._state, self._batches = exchange, state, context.batches
        self._progress = context.progress
        self.gradients = GradientComparison(flat.parameters, job, shard)
        self._collapse = CollapseWatch(state.steps)
        self._decaying = [one.optimizer for one in state.optimizers.step_schedulers if not isinstance(one, CyclicLR)]
        self._rates: RateComparison | None = None
        if exchange is not None and job.workers > 1:
            self._rates = RateComparison(exchange.job, state.optimizers.all, state.steps)
        if flat.untrained and ":" in str(getattr(run.exchange, "rule", "")):
            _log.warning(
                "exchange.rule also acts on %s, which no optimizer trains; if the rule has an outer optimizer, it must"
                " only average the tensors in self.untrained",
                next(iter(flat.untrained)),
            )

    @contextlib.contextmanager
    def iteration(self, position: int) -> Iterator[None]:
        state, exchange = self._state, self._exchange
        with self.gradients.iteration(is_new_job=exchange is not None and exchange.steps == state.iterations):
            yield
        if exchange is None:
            return
        if state.iterations == 0:
            self._check_first_iteration(exchange)
        if state.iterations == 1:  # the first one may have prefetched
            self._check_batches_per_step()
        if self._rates is not None:
            self._rates.end_iteration(position)
        if self._collapse.is_active and self._decaying:
            self._collapse.observe(position, max(learning_rates(self._decaying)))

    def end(self) -> None:
        if self._rates is not None:
            self._rates.close()

    def _check_first_iteration(self, exchange: Exchange) -> None:
        state = self._state
        if not state.is_restored:
            if state.objects and (exchange.me.generation or exchange.me.rank >= exchange.job.workers):
                _log.warning("worker %d has no checkpoint of its own, so its `state` starts afresh", exchange.me.rank)
        elif any(batches.drawn_early for batches in self._batches):
            _log.warning(
                "a batch that was drawn before worker.steps() is the job's first one, also after this resume; if the"
                " loop trains on it, a sample is repeated and another skipped, so call next(batches) inside the loop"
            )
        elif not self._batches and not any(isinstance(one, _RESUMES_DATA) for one in state.objects.values()):
            warn_of_own_data_loader()

    def _check_batches_per_step(self) -> None:
        if not (self._batches and self._progress.uses_epochs):
            return
        drawn, declared = self._batches[0].drawn_in_step, self._batches[0].options.batches_per_step
        if drawn not in (0, declared):
            _log.warning(
                "a step draws %d batches, but the length of an epoch assumes %d; call worker.batches(...,"
                " batches_per_step=%d)",
                *(drawn, declared, drawn),
            )
