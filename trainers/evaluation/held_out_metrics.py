"""Loss and metrics of a model on a data set."""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.regularizers.layer_selection import eval_mode
from gosgd.trainers.data.batch import Batch, get_targets
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.trainers.worker.evaluator import MetricSums as MetricSums
from gosgd.utils.errors import UserError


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
    confusion_counts: Counter[tuple[int, int]] = Counter()
    with eval_mode(model):
        for batch in batches:
            with contextlib.nullcontext() if precision is None else precision.forward():
                outputs = task.forward(model, batch)
                batch_sums = {**task.metrics(outputs, batch), "loss": task.test_loss(outputs, batch)}
            for name, value in batch_sums.items():
                totals[name] += float(value)
            count += float(task.count(batch))
            if task.has_classes:
                confusion_counts.update(_label_prediction_pairs(outputs, get_targets(batch)))
    return MetricSums(dict(totals), count, [[*pair, samples] for pair, samples in confusion_counts.items()])


def _label_prediction_pairs(outputs: Any, targets: Tensor) -> Iterable[tuple[int, int]]:
    """Return (true class, predicted class) per sample, or no pairs if the outputs are not class logits."""
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, Tensor) or logits.shape[:-1] != targets.shape or targets.dim() != 1:
        return ()
    if logits.shape[1] < 2 or targets.is_floating_point():
        return ()
    return zip(*torch.stack([targets, logits.argmax(1)]).tolist(), strict=True)


def mean_metrics(task: Task, parts: Sequence[MetricSums]) -> dict[str, float]:
    """Combine the metric sums of disjoint data shards into means. Raise `UserError` if there are no samples."""
    totals: defaultdict[str, float] = defaultdict(float)
    for sums in parts:
        for name, total in sums.totals.items():
            totals[name] += total
    count = sum(sums.terms for sums in parts)
    if not count:
        raise UserError(
            "got no samples to evaluate on, expected at least one; check that the test or validation set is not empty"
        )
    return task.figures({name: total / count for name, total in totals.items()})
