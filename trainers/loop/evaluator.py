"""Scores the model of a user's loop with its `evaluate` function."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn

from gosgd.configs.user_components import signature
from gosgd.gossip.methods import Exchange
from gosgd.regularizers.layer_selection import eval_mode
from gosgd.trainers.checkpoints.best_model import SelectionCriterion
from gosgd.trainers.checkpoints.final_model import save_model
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.config import RunConfig
from gosgd.trainers.evaluation.same_held_out import check_same_held_out
from gosgd.trainers.evaluation.sharded_evaluation import ShardedEvaluation
from gosgd.trainers.loop.batches import LoopBatches
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.eval_data import EvalData
from gosgd.trainers.loop.state import as_scalar
from gosgd.trainers.run_files.run_summary import RunSummary
from gosgd.trainers.torch_settings.rng_state import temporary_seed
from gosgd.trainers.worker.evaluator import Evaluator, MetricSums
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import MODULE_NAMES

DeriveMetrics = Callable[[dict[str, float]], Mapping[str, Any]]


def loop_criterion(run: RunConfig) -> SelectionCriterion:
    assert run.train.monitor is not None
    metric, mode = run.train.monitor.metric, run.train.monitor.direction
    return SelectionCriterion(metric=metric, mode=mode, held_out="held-out", held_out_size=None, eval_samples=None)


def check_arguments(evaluate: Callable[..., Any] | None, has_data: bool) -> None:
    """Reject a function that would fail only at the first evaluation, which may come after the last step."""
    arguments = ("model", "batch") if has_data else ("model",)
    try:
        if evaluate is not None or has_data:
            signature(cast(Any, evaluate), follow_wrapped=False).bind(*arguments)
    except TypeError:
        raise UserError(
            f"worker.attach: got {'no' if evaluate is None else 'another'} function as evaluate, expected"
            f" evaluate({', '.join(arguments)}); it takes a batch if and only if there is eval_data"
        ) from None


def _check_names(metrics: Any, earlier: Mapping[str, Any], origin: str = "evaluate") -> None:
    if not isinstance(metrics, Mapping):
        raise UserError(f'{origin}: got {type(metrics).__name__}, expected a dict of numbers; return {{"loss": ...}}')
    for name in metrics:
        if not isinstance(name, str) or name in RunSummary.__annotations__:
            raise UserError(f"{origin}: got {name!r}, expected a name that the summary does not use; rename it")
    if metrics.keys() != earlier.keys():
        raise UserError(f"evaluate: got {list(metrics)}, expected {list(earlier)}; return the same for every batch")


def _total_and_count(name: str, value: Any, batch_size: int) -> tuple[Tensor | float, Tensor | float]:
    """Convert a batch's mean, or a pair of a mean and what it averages over, to a sum and a count."""
    mean, count = value if isinstance(value, tuple) and len(value) == 2 else (value, batch_size)
    mean, count = as_scalar("evaluate", name, mean), as_scalar("evaluate", name, count)
    # The mean over a batch of only padding is NaN, and must not spoil the sum.
    if isinstance(count, Tensor):
        return torch.where(count != 0, mean * count, 0.0), count
    return mean * count if count else 0.0, count


def _as_floats(values: Mapping[str, Any]) -> dict[str, float]:
    return {name: float(value) for name, value in values.items()}


class LoopEvaluator(Evaluator):
    """Without `data`, one call of `evaluate` is the only batch. Without `evaluate`, there are no metrics.

    Args:
        evaluate: takes the evaluated step, and then the batch if there is `data`.
        derive: computes additional metrics from the means over all batches.
        names: of the attached modules that `model` consists of.
    """

    def __init__(
        self,
        context: LoopContext,
        model: nn.Module,
        modules: nn.Module,
        names: Sequence[str],
        evaluate: Callable[..., Any] | None,
        data: Any,
        derive: DeriveMetrics | None,
    ) -> None:
        self._run, self._model, self._modules = context.run, model, modules
        self._evaluate, self._derive = evaluate or (lambda *_: {}), derive
        self._device, batches, run = context.device, cast(Sequence[LoopBatches], context.batches), context.run
        batch_size = batches[0].batch_size // run.train.replicate if batches else 0
        self._data = None if data is None else EvalData(data, batch_size or None, context.device)
        self.has_partition = any(one.is_partitioned for one in batches)
        self.model_metadata = {MODULE_NAMES: ".".join(names)}
        if evaluate is not None:
            self.is_pretrained = run.train.init_from is not None
            self.evaluates_local_models = self.has_partition if run.run.eval_local is None else run.run.eval_local
        elif run.train.monitor or run.run.eval_local:
            raise UserError(
                f"got {'train.monitor' if run.train.monitor else 'run.eval_local'} for a loop that does not evaluate,"
                " expected worker.attach(..., evaluate=function)"
            )

    def connect(self, exchange: Exchange, writers: ShardWriters) -> None:
        if (data := self._data) is not None:
            check_same_held_out(exchange.job, data, "pass all held-out samples as eval_data, because gosgd splits them")
            self.sharding = ShardedEvaluation(exchange, self._model, data, data, writers.shard)

    def batches(self, most: int | None = None, local: bool = False) -> Iterator[tuple[Any, int]]:
        return iter([(None, 1)]) if self._data is None else self._data.test_batches()

    def measure(self, batches: Iterator[tuple[Any, int]]) -> MetricSums:
        totals: dict[str, Any] = {}  # on the device, so that no batch waits for the previous one
        counts: dict[str, Any] = {}
        samples = 0
        # Scores are comparable only on the same random samples, whichever worker evaluates, and whenever.
        with eval_mode(self._modules), temporary_seed(0, self._device):
            for batch, size in batches:
                means = self._evaluate(self.step) if self._data is None else self._evaluate(self.step, batch)
                _check_names(means, totals if samples else means)
                for name, value in means.items():
                    total, count = _total_and_count(name, value, size)
                    totals[name], counts[name] = totals.get(name, 0.0) + total, counts.get(name, 0.0) + count
                samples += size
        return MetricSums(_as_floats(totals), samples, counts=_as_floats(counts))

    def metrics(self, sums: Sequence[MetricSums]) -> dict[str, float]:
        if not (parts := [part for part in sums if part.terms]):
            raise UserError("eval_data: got no batches, expected some in each pass; check its length and drop_last")
        for part in parts:
            _check_names(part.totals, parts[0].totals)
        means = {}
        for name in parts[0].totals:
            count = sum(part.counts[name] for part in parts if part.counts)
            means[name] = sum(part.totals[name] for part in parts) / count if count else math.nan
        if self._derive is None:
            return means
        derived = self._derive(dict(means))
        _check_names(derived, derived, "derived_metrics")
        return means | {name: float(as_scalar("derived_metrics", name, value)) for name, value in derived.items()}

    def criterion(self) -> SelectionCriterion:
        return loop_criterion(self._run)

    def export(self, folder: Path, metadata: Mapping[str, str]) -> None:
        save_model(self._model, folder, metadata={**self.model_metadata, **metadata})

    def add_to_summary(self, summary: RunSummary, sums: Sequence[MetricSums]) -> None:
        """A loop has no entries of its own."""
