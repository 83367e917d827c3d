"""Per-class accuracy and the confusion matrix as a table, for `gosgd evaluate` and the report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix
from gosgd.utils.errors import clip, one_line

_MAX_CLASSES = 20


class ClassTable(NamedTuple):
    """A table of per-class results. The first row is the header.

    Attributes:
        shares: the row-normalized confusion matrix; empty if the table omits the matrix.
    """

    caption: str
    rows: list[list[str]]
    shares: list[list[float]]


def sum_confusion_matrices(matrices: Sequence[ConfusionMatrix | None]) -> ConfusionMatrix | None:
    """Sum the confusion matrices of several runs. Return None if a matrix is missing or the classes differ."""
    available = [matrix for matrix in matrices if matrix is not None]
    if (
        not available
        or len(available) < len(matrices)
        or any(matrix.classes != available[0].classes for matrix in available)
    ):
        return None
    return ConfusionMatrix(available[0].classes, sum((matrix.counts for matrix in available), Counter()))


def class_table(matrix: ConfusionMatrix) -> ClassTable:
    """Return the whole matrix or, if it is too large to read, the worst classes with their most common mistake."""
    names = [clip(one_line(name), 30) for name in matrix.classes]
    labels = range(len(names))
    predictions: list[Counter[int]] = [Counter() for _ in labels]
    for (true, predicted), count in matrix.counts.items():
        predictions[true][predicted] = count
    samples = [row.total() for row in predictions]
    accuracies = {label: predictions[label][label] / samples[label] for label in labels if samples[label]}
    header = ["class", "samples", "accuracy"]
    rows = [[names[i], f"{samples[i]:,}", f"{accuracies[i]:.2%}" if samples[i] else "-"] for i in labels]

    if len(names) <= _MAX_CLASSES:
        rows = [[*rows[true], *(f"{predictions[true][other]:,}" for other in labels)] for true in labels]
        fractions = [[predictions[true][other] / max(1, samples[true]) for other in labels] for true in labels]
        caption = "Per-class accuracy and confusion matrix (rows: true class, columns: predicted class)"
        return ClassTable(caption, [header + names, *rows], fractions)
    worst = sorted(accuracies, key=accuracies.__getitem__)[:_MAX_CLASSES]
    for true in worst:
        mistakes = (f"{names[other]} ({count:,})" for other, count in predictions[true].most_common() if other != true)
        rows[true].append(next(mistakes, "-"))
    caption = (
        f"The {len(worst)} of {len(names):,} classes with the lowest accuracy (gosgd evaluate --confusion writes the"
        " whole confusion matrix)"
    )
    return ClassTable(caption, [[*header, "most often predicted as"], *(rows[true] for true in worst)], [])
