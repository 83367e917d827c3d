"""Loss and metrics of a model on a data set."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gosgd.regularizers.layer_selection import eval_mode
from gosgd.trainers.data.batch import Batch, get_targets
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.utils.errors import UserError


class MetricSums(NamedTuple):
    """The loss and the metrics of a task, summed over `terms` samples or tokens.

    Attributes:
        confusion: [true class, predicted class, samples] for each pair that occurs; empty without classes.
    """

    totals: dict[str, float]
    terms: float
    confusion: Sequence[Sequence[int]] = ()


def evaluate(
    task: Task, model: nn.Module, batches: Iterable[Batch], precision: Precision | None = None
) -> dict[str, float]:
    """Compute the task's mean metrics in eval mode, then restore each module's previous mode.

    Args:
        precision: autocast settings for the forward pass; None disables autocast.

    Raises:
        UserError: there are no samples.
    """
    return mean_metrics(task, [metric_sums(task, model, batches, precision)])


def metric_sums(task: Task, model: nn.Module, batches: Iterable[Batch], precision: Precision | None) -> MetricSums:
    """Sum the loss and metrics over `batches` in eval mode. Use `mean_metrics` to combine the workers' sums."""
    totals: defaultdict[str, float] = defaultdict(float)
    count = 0.0
    pairs: Counter[tuple[int, int]] = Counter()
    with eval_mode(model):
        for batch in batches:
            with contextlib.nullcontext() if precision is None else precision.forward():
                outputs = task.forward(model, batch)
                sums = {**task.metrics(outputs, batch), "loss": task.test_loss(outputs, batch)}
            for name, value in sums.items():
                totals[name] += float(value)
            count += float(task.count(batch))
            if task.has_classes:
                pairs.update(_true_and_predicted(outputs, get_targets(batch)))
    return MetricSums(dict(totals), count, [[*pair, samples] for pair, samples in pairs.items()])


def _true_and_predicted(outputs: Any, targets: Tensor) -> Iterable[tuple[int, int]]:
    """Return (true class, predicted class) per sample, or no pairs if the outputs are not class logits."""
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, Tensor) or logits.shape[:-1] != targets.shape or targets.dim() != 1:
        return ()
    if logits.shape[1] < 2 or targets.is_floating_point():
        return ()
    return zip(*torch.stack([targets, logits.argmax(1)]).tolist(), strict=True)


def mean_metrics(task: Task, parts: Sequence[MetricSums]) -> dict[str, float]:
    """Combine the metric sums of disjoint evaluation shards into mean metrics.

    Raises:
        UserError: there are no samples.
    """
    totals: defaultdict[str, float] = defaultdict(float)
    for part in parts:
        for name, total in part.totals.items():
            totals[name] += total
    count = sum(part.terms for part in parts)
    if not count:
        raise UserError(
            "got no samples to evaluate on, expected at least one; check that the test or validation set is not empty"
        )
    return task.figures({name: total / count for name, total in totals.items()})
