"""Scores the model of a user's loop with its `evaluate` function."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import nn

from gosgd.regularizers.layer_selection import eval_mode
from gosgd.trainers.checkpoints.best_model import SelectionCriterion
from gosgd.trainers.checkpoints.final_model import save_model
from gosgd.trainers.config import RunConfig
from gosgd.trainers.loop.state import as_scalar
from gosgd.trainers.run_files.run_summary import RunSummary
from gosgd.trainers.worker.evaluator import Evaluator, MetricSums
from gosgd.utils.errors import UserError


def loop_criterion(run: RunConfig) -> SelectionCriterion:
    assert run.train.monitor is not None
    metric, mode = run.train.monitor.metric, run.train.monitor.direction
    return SelectionCriterion(metric=metric, mode=mode, held_out="held-out", held_out_size=None, eval_samples=None)


class LoopEvaluator(Evaluator):
    """One call of `evaluate` is the only batch. Without the function, evaluations yield only the consensus error."""

    def __init__(
        self,
        run: RunConfig,
        model: nn.Module,
        modules: nn.Module,
        evaluate: Callable[[], Any] | None,
        has_partition: bool,
    ) -> None:
        self._run, self._model, self._modules, self._evaluate = run, model, modules, evaluate or dict
        self.has_partition = has_partition
        if evaluate is not None:
            self.is_pretrained = run.train.init_from is not None
            self.evaluates_local_models = has_partition if run.run.eval_local is None else run.run.eval_local
        elif run.train.monitor or run.run.eval_local:
            raise UserError(
                f"got {'train.monitor' if run.train.monitor else 'run.eval_local'} for a loop that does not evaluate,"
                " expected worker.attach(..., evaluate=function)"
            )

    def batches(self, most: int | None = None, local: bool = False) -> Iterator[Any]:
        yield self._evaluate

    def measure(self, batches: Iterator[Any]) -> MetricSums:
        with eval_mode(self._modules):
            (metrics,) = [evaluate() for evaluate in batches]
        if not isinstance(metrics, Mapping):
            raise UserError(
                f'evaluate: got {type(metrics).__name__}, expected a dict of numbers; return {{"loss": ...}}'
            )
        for name in metrics:
            if not isinstance(name, str) or name in RunSummary.__annotations__:
                raise UserError(f"evaluate: got {name!r}, expected a name that the summary does not use; rename it")
        return MetricSums({name: float(as_scalar("evaluate", name, value)) for name, value in metrics.items()}, 1)

    def metrics(self, sums: Sequence[MetricSums]) -> dict[str, float]:
        return sums[0].totals

    def criterion(self) -> SelectionCriterion:
        return loop_criterion(self._run)

    def export(self, folder: Path, metadata: Mapping[str, str]) -> None:
        save_model(self._model, folder, metadata=dict(metadata))

    def add_to_summary(self, summary: RunSummary, sums: Sequence[MetricSums]) -> None:
        """A loop has no entries of its own."""
