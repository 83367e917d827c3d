"""Per-class accuracy and the confusion matrix as a table, for `gosgd evaluate` and the report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix
from gosgd.utils.errors import clip, one_line

_MAX_CLASSES = 20


class ClassTable(NamedTuple):
    """A caption, and rows of which the first is the header.

    Attributes:
        shares: each cell of the confusion matrix as a fraction of its row; empty if the rows omit the matrix.
    """

    caption: str
    rows: list[list[str]]
    shares: list[list[float]]


def pooled(matrices: Sequence[ConfusionMatrix | None]) -> ConfusionMatrix | None:
    """Add up the matrices of several runs; None unless all have one with the same classes."""
    found = [matrix for matrix in matrices if matrix is not None]
    if not found or len(found) < len(matrices) or any(matrix.classes != found[0].classes for matrix in found):
        return None
    return ConfusionMatrix(found[0].classes, sum((matrix.counts for matrix in found), Counter()))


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
    rows = [[names[at], f"{samples[at]:,}", f"{accuracies[at]:.2%}" if samples[at] else "-"] for at in labels]

    if len(names) <= _MAX_CLASSES:
        rows = [[*rows[true], *(f"{predictions[true][other]:,}" for other in labels)] for true in labels]
        shares = [[predictions[true][other] / max(1, samples[true]) for other in labels] for true in labels]
        caption = "Per-class accuracy and confusion matrix (rows: true class, columns: predicted class)"
        return ClassTable(caption, [header + names, *rows], shares)
    worst = sorted(accuracies, key=accuracies.__getitem__)[:_MAX_CLASSES]
    for true in worst:
        mistakes = (f"{names[other]} ({count:,})" for other, count in predictions[true].most_common() if other != true)
        rows[true].append(next(mistakes, "-"))
    caption = (
        f"The {len(worst)} of {len(names):,} classes with the lowest accuracy (gosgd evaluate --confusion writes the"
        " whole confusion matrix)"
    )
    return ClassTable(caption, [[*header, "most often predicted as"], *(rows[true] for true in worst)], [])
