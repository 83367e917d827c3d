"""Assigns class indices to a table's labels, and warns about suspicious labels."""

import unicodedata
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.files.numbers import MISSING_MARKERS, DecimalSeparator, parse_number
from gosgd.utils.errors import UserError

# A class with only one sample triggers a warning, but only if the median class has at least this many samples.
_MIN_MEDIAN_CLASS_SIZE = 4
_MIN_CLASSES_TO_WARN = 10


class FractionalTargetError(UserError):
    """Raised when the target column holds continuous values but class labels were expected."""


def assign_class_indices(
    values: Sequence[str], decimal: DecimalSeparator | None, origin: str, fix: str
) -> tuple[npt.NDArray[np.int64], list[str]]:
    """Return (class index of each label, sorted class names). Errors cite the file `origin` and the advice `fix`."""
    numbers = [parse_number(value, decimal) for value in values]
    if None in numbers:
        # Compare labels in Unicode NFC form, because macOS stores `é` as `e` followed by a combining accent.
        spellings: dict[str, str] = {}
        sort_keys = np.array([spellings.setdefault(unicodedata.normalize("NFC", value), value) for value in values])
    else:
        sort_keys = np.array(numbers)
        if len(non_integers := np.flatnonzero(~np.isfinite(sort_keys) | (sort_keys != np.round(sort_keys)))):
            raise FractionalTargetError(
                f"{origin}: the target holds {values[int(non_integers[0])]}, expected classes (whole numbers or"
                f" text), not continuous values; {fix}"
            )
    _, first_indices, classes = np.unique(sort_keys, return_index=True, return_inverse=True)
    if len(first_indices) < 2:
        raise UserError(f"{origin}: the target holds only {values[0]!r}, expected at least two classes; {fix}")
    return classes.astype(np.int64), [values[index] for index in first_indices.tolist()]


def describe_similar_spellings(names: Sequence[str]) -> str | None:
    """Return warning text if two labels differ only trivially, such as `Cat` and `cat`; otherwise None."""
    first_spelling: dict[str, str] = {}
    for name in names:
        earlier_name = first_spelling.setdefault(normalize_name(name).rstrip("."), name)
        if earlier_name != name:
            difference = "case" if earlier_name.casefold() == name.casefold() else "how they are typed"
            return f"{earlier_name!r} and {name!r} differ only in {difference}; if they are the same, use one spelling"
    return None


def class_label_warnings(
    names: Sequence[str], rows: npt.NDArray[np.int64], train_counts: npt.NDArray[np.int64]
) -> list[str]:
    """Return warnings about likely labelling mistakes, such as inconsistent spelling or a class with only one row.

    Args:
        rows: the number of rows of each class, [C].
        train_counts: the number of rows of each class in the training file alone, [C].
    """
    warnings: dict[str, str] = {}
    if spelling_warning := describe_similar_spellings(names):
        warnings["spelling"] = f"the classes {spelling_warning}"
    for name in names:
        if normalize_name(name) in MISSING_MARKERS:
            warnings.setdefault(
                "missing", f"{name!r} is treated as a class; if it marks a missing label, remove its rows"
            )
    if len(unseen := np.flatnonzero(train_counts == 0)):
        warnings["unseen"] = (
            f"the class {names[int(unseen[0])]!r} occurs only in data.test_path, so it is never predicted"
        )
    if not warnings and np.median(rows) >= _MIN_MEDIAN_CLASS_SIZE and len(singletons := np.flatnonzero(rows == 1)):
        warnings["single"] = f"the class {names[int(singletons[0])]!r} has only one row; check whether that row is data"
    if len(names) >= _MIN_CLASSES_TO_WARN and 2 * len(names) > rows.sum():
        warnings["many"] = f"got {len(names):,} classes in {rows.sum():,} rows; check the column in data.target"
    return list(warnings.values())
