"""A classifier's confusion matrix, stored sparsely because its size is quadratic in the number of classes."""

import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from gosgd.trainers.evaluation.held_out_metrics import MetricSums
from gosgd.trainers.run_files.run_directory import read_json_object
from gosgd.utils.atomic_files import write_atomically

_CONFUSION_FILE = "confusion.json"


@dataclass(frozen=True)
class ConfusionMatrix:
    """The number of samples for each pair (true class, predicted class) of indices into `classes`."""

    classes: list[str]
    counts: Counter[tuple[int, int]]


def confusion_matrix(
    parts: Sequence[MetricSums], classes: list[str], metrics: Mapping[str, float]
) -> ConfusionMatrix | None:
    """Sum the confusion counts of all evaluation shards. Return None unless the task predicts the argmax class."""
    counts: Counter[tuple[int, int]] = Counter()
    for sums in parts:
        for true_class, predicted_class, count in sums.confusion:
            counts[true_class, predicted_class] += count
    if not counts or max(map(max, counts)) >= len(classes):
        return None
    accuracy = sum(counts[label, label] for label in range(len(classes))) / counts.total()
    predicts_argmax = math.isclose(accuracy, metrics.get("accuracy", accuracy), rel_tol=1e-6)
    return ConfusionMatrix(classes, counts) if predicts_argmax else None


def write_confusion_matrix(folder: Path, matrix: ConfusionMatrix | None) -> None:
    """Write the matrix to a model folder. If `matrix` is None, delete any stale file from an earlier job."""
    if matrix is None:
        (folder / _CONFUSION_FILE).unlink(missing_ok=True)
        return
    counts = [[*pair, count] for pair, count in sorted(matrix.counts.items())]
    text = json.dumps({"classes": matrix.classes, "counts": counts})
    write_atomically(folder / _CONFUSION_FILE, lambda temp_path: temp_path.write_text(text + "\n"))


def read_confusion_matrix(folder: Path) -> ConfusionMatrix | None:
    content = read_json_object(folder / _CONFUSION_FILE)
    counts = Counter(
        {(true_class, predicted_class): count for true_class, predicted_class, count in content.get("counts", [])}
    )
    return ConfusionMatrix(content["classes"], counts) if counts else None
