"""Numbers the classes of a table, and finds those that are probably mistakes."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.files.numbers import MISSING, Decimal, number
from gosgd.utils.errors import UserError

# A class with one row is suspicious if the median class has at least this many.
_USUAL_ROWS = 4
_MANY_CLASSES = 10


class FractionalTargetError(UserError):
    """The target holds quantities, where classes were expected."""


def number_classes(
    values: Sequence[str], decimal: Decimal | None, origin: str, fix: str
) -> tuple[npt.NDArray[np.int64], list[str]]:
    """Return the class of each of the distinct values of the target, and the names of the classes in ascending order.

    Args:
        origin, fix: the start and the end of an error message.

    Raises:
        UserError: the values are quantities, or all the same.
    """
    numbers = [number(value, decimal) for value in values]
    if None in numbers:
        # macOS stores an accent as a character of its own, so equal names can have different spellings.
        spellings: dict[str, str] = {}
        keys = np.array([spellings.setdefault(unicodedata.normalize("NFC", value), value) for value in values])
    else:
        keys = np.array(numbers)
        if len(odd := np.flatnonzero(~np.isfinite(keys) | (keys != np.round(keys)))):
            raise FractionalTargetError(
                f"{origin}: the target holds {values[odd[0]]}, expected classes (whole numbers or text), not"
                f" continuous values; {fix}"
            )
    _, first, classes = np.unique(keys, return_index=True, return_inverse=True)
    if len(first) < 2:
        raise UserError(f"{origin}: the target holds only {values[0]!r}, expected at least two classes; {fix}")
    return classes.astype(np.int64), [values[at] for at in first]


def alike_spellings(names: Sequence[str]) -> str | None:
    """Return the end of a warning about the first two names that are probably one; None if there are none."""
    first_spelling: dict[str, str] = {}
    for name in names:
        other = first_spelling.setdefault(normalize_name(name).rstrip("."), name)
        if other != name:
            difference = "case" if other.casefold() == name.casefold() else "how they are typed"
            return f"{other!r} and {name!r} differ only in {difference}; if they are the same, use one spelling"
    return None


def doubts_about_classes(
    names: Sequence[str], rows: npt.NDArray[np.int64], in_train: npt.NDArray[np.int64]
) -> list[str]:
    """Return at most one warning of each kind.

    Args:
        rows: the number of rows of each class, [C].
        in_train: the number of those that are in the training file, [C].
    """
    doubts: dict[str, str] = {}
    if pair := alike_spellings(names):
        doubts["spelling"] = f"the classes {pair}"
    for name in names:
        if normalize_name(name) in MISSING:
            doubts.setdefault(
                "missing", f"{name!r} is treated as a class; if it marks a missing label, remove its rows"
            )
    if len(unseen := np.flatnonzero(in_train == 0)):
        doubts["unseen"] = f"the class {names[unseen[0]]!r} occurs only in data.test_path, so it is never predicted"
    if not doubts and np.median(rows) >= _USUAL_ROWS and len(single := np.flatnonzero(rows == 1)):
        doubts["single"] = f"the class {names[single[0]]!r} has only one row; check whether that row is data"
    if len(names) >= _MANY_CLASSES and 2 * len(names) > rows.sum():
        doubts["many"] = f"got {len(names):,} classes in {rows.sum():,} rows; check the column in data.target"
    return list(doubts.values())
