"""Per-class accuracy and the confusion matrix as a table, for `gosgd evaluate` and the report."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix
from gosgd.utils.errors import clip, one_line

_MAX_CLASSES = 20


class ClassTable(NamedTuple):
    """A table of per-class results. The first row is the header."""

    caption: str
    rows: list[list[str]]
    shares: list[list[float]]  # row-normalized confusion matrix; empty if the table omits the matrix


def sum_confusion_matrices(matrices: Sequence[ConfusionMatrix | None]) -> ConfusionMatrix | None:
    """Sum the confusion matrices of several runs. Return None if a matrix is missing or the classes differ."""
    valid_matrices = [matrix for matrix in matrices if matrix is not None]
    if (
        not valid_matrices
        or len(valid_matrices) < len(matrices)
        or any(matrix.classes != valid_matrices[0].classes for matrix in valid_matrices)
    ):
        return None
    return ConfusionMatrix(valid_matrices[0].classes, sum((matrix.counts for matrix in valid_matrices), Counter()))


def class_table(matrix: ConfusionMatrix) -> ClassTable:
    """Tabulate the confusion matrix. With many classes, list only the least accurate ones and their top mistake."""
    names = [clip(one_line(name), 30) for name in matrix.classes]
    labels = range(len(names))
    predictions: list[Counter[int]] = [Counter() for _ in labels]
    for (target, pred_label), count in matrix.counts.items():
        predictions[target][pred_label] = count
    totals = [row.total() for row in predictions]
    accuracies = {label: predictions[label][label] / totals[label] for label in labels if totals[label]}
    header = ["class", "samples", "accuracy"]
    rows = [[names[i], f"{totals[i]:,}", f"{accuracies[i]:.2%}" if totals[i] else "-"] for i in labels]

    if len(names) <= _MAX_CLASSES:
        rows = [[*rows[target], *(f"{predictions[target][pred]:,}" for pred in labels)] for target in labels]
        fractions = [[predictions[target][pred] / max(1, totals[target]) for pred in labels] for target in labels]
        caption = "Per-class accuracy and confusion matrix (rows: true class, columns: predicted class)"
        return ClassTable(caption, [header + names, *rows], fractions)
    worst_classes = sorted(accuracies, key=accuracies.__getitem__)[:_MAX_CLASSES]
    for target in worst_classes:
        mistakes = (f"{names[pred]} ({count:,})" for pred, count in predictions[target].most_common() if pred != target)
        rows[target].append(next(mistakes, "-"))
    caption = (
        f"The {len(worst_classes)} of {len(names):,} classes with the lowest accuracy (gosgd evaluate --confusion"
        " writes the whole confusion matrix)"
    )
    return ClassTable(caption, [[*header, "most often predicted as"], *(rows[target] for target in worst_classes)], [])
