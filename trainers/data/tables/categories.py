"""Finds the columns of a table that hold categories, and encodes them as features."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.files.numbers import MISSING, TRUTH_VALUES, is_amount, is_number, number
from gosgd.trainers.data.summary_line import listed
from gosgd.trainers.data.tables.base import TableFile
from gosgd.trainers.data.tables.classes import alike_spellings
from gosgd.trainers.data.tables.columns import Columns
from gosgd.utils.errors import UserError, clip

_MOST_CATEGORIES = 100
_FEW_CATEGORIES = 10
"""So many values are categories even if they are rare or look like quantities, such as `18-25` or `36 months`."""
_QUANTITY = re.compile(r"\W{0,3}\d|[A-Z]{3} \d")
"""The beginning of a price, a date, or a number with a unit."""
_ANSWERS = ("no", "yes")
_MISSING_FOR_PANDAS = ("na", "n/a", "#n/a", "<na>", "nan", "none", "null")


@dataclass
class Categories:
    """The values of a column in the training file, in ascending order. An empty cell is a value, too.

    Two values become one feature, which is 1 for the second. Otherwise each value has a feature (one-hot encoding).
    """

    values: list[str]
    _positions: dict[str, int] = field(init=False)
    _spellings: dict[Decimal | str, list[str]] = field(init=False)

    def __post_init__(self) -> None:
        self._positions = {value: at for at, value in enumerate(self.values)}
        self._spellings = {}
        for value in self.values:
            self._spellings.setdefault(_parsed(value), []).append(value)

    @property
    def features(self) -> list[str]:
        """The values that have a feature."""
        return self.values[1:] if len(self.values) == 2 else self.values

    def encode(self, cells: pa.Array) -> tuple[npt.NDArray[np.float32], list[str]]:
        """Return the features of cells of text, [rows, features], and the unknown values.

        An unknown value is equally far from all categories: its one-hot features are 0, and a single feature is 0.5.
        """
        distinct, indices = _distinct(cells)
        positions = np.array([self._position(value) for value in distinct])
        with_feature = np.arange(len(self.values) - len(self.features), len(self.values))
        features = (positions[:, None] == with_feature).astype(np.float32)
        if len(self.values) == 2:
            features[positions < 0] = 0.5
        return features[indices], [distinct[at] for at in np.flatnonzero(positions < 0)]

    def merged_by_parsing(self, cells: pa.Array) -> list[str]:
        """Return categories that a parsed cell cannot distinguish, such as `01` and `1` for the number 1."""
        parsed = (value for value in cells.unique().to_pylist() if not isinstance(value, str))
        candidates = (self._spellings.get(_parsed(str(value)), []) for value in parsed)
        return next((spellings for spellings in candidates if len(spellings) > 1), [])

    def _position(self, value: str) -> int:
        """Return -1 for an unknown value. pandas and spreadsheets turn `01000` into 1000, and `NA` into no value."""
        if value in self._positions:
            return self._positions[value]
        spellings = self._spellings.get(_parsed(value), [])
        may_be_a_name = normalize_name(value) in ("na", "none")  # North America, for example
        return self._positions[spellings[0]] if len(spellings) == 1 and not may_be_a_name else -1


def _parsed(value: str) -> Decimal | str:
    """Return what all spellings of a number, a truth value, a missing value or an accent have in common."""
    if normalize_name(value) in _MISSING_FOR_PANDAS:
        return ""
    try:
        exact = Decimal(value)  # floats would merge long codes
    except InvalidOperation:
        return value.lower() if value.lower() in TRUTH_VALUES else unicodedata.normalize("NFC", value)
    return exact if exact.is_finite() else value


def find_categories(file: TableFile, columns: Columns) -> dict[int, Categories]:
    """Return the categories of each feature that holds text or is named by `data.categorical`.

    This reads these columns once, because their values determine the number of features.

    Raises:
        UserError: a column of text also holds numbers, or has too many different values to hold categories.
    """
    found: dict[int, set[str]] = {
        column: set() for column in columns.features if column in columns.categorical or _holds_text(file, column)
    }
    if not found:
        return {}
    rows = 0
    for block in file.blocks(list(found)):
        for (column, values), cells in zip(found.items(), block, strict=True):
            is_given = column in columns.categorical
            if is_given or len(values) <= _MOST_CATEGORIES:
                distinct, indices = _distinct(as_text(file, column, cells))
                for at, value in enumerate(distinct):
                    if not is_given and value not in values and _is_finite_number(value):
                        raise _number_in_text(file, column, rows + int(np.argmax(indices == at)), value)
                    values.add(value)
        rows += len(block[0])
    found = {at: values for at, values in found.items() if at in columns.categorical or not are_prices(values)}
    _refuse_free_text(file, {at: values for at, values in found.items() if at not in columns.categorical}, rows)
    categories = {column: Categories(sorted(values)) for column, values in found.items()}
    for column, of_column in categories.items():
        if pair := alike_spellings(of_column.values):
            file.warnings.append(f"{file.path}: column {file.name(column)}: the categories {pair}")
    return categories


def are_prices(values: Collection[str]) -> bool:
    """Return whether the distinct values of a column are mostly amounts of money, and too many to be categories."""
    return len(values) > _FEW_CATEGORIES and 2 * sum(map(is_amount, values)) > len(values)


def as_text(file: TableFile, column: int, cells: pa.Array) -> pa.Array:
    """Return the cells of a column of categories as strings.

    Raises:
        UserError: they have a type such as a list.
    """
    try:
        return cells.cast(pa.string())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
        raise UserError(
            f"{file.path}: column {file.name(column)}: got {cells.type}, expected categories; add it to data.ignore"
        ) from error


def _holds_text(file: TableFile, column: int) -> bool:
    """Return whether the first rows of a column have no number, and more than truth values and marks of gaps."""
    cells = file.cells(column)
    if not file.may_hold_text(column) or any(map(_is_finite_number, cells)):
        return False
    if any(map(is_amount, cells)):  # `are_prices` decides, which needs the whole column
        return True
    return any(cell and normalize_name(cell) not in (*TRUTH_VALUES, *MISSING) and not is_number(cell) for cell in cells)


def _is_finite_number(cell: str) -> bool:
    values = (number(cell, decimal) for decimal in (None, "point", "comma"))
    return any(value is not None and math.isfinite(value) for value in values)


def _distinct(cells: pa.Array) -> tuple[list[str], npt.NDArray[np.int32]]:
    """Return the values of cells, and the position of each cell among them. `Yes` and `yes` are one value."""
    encoded = cells.fill_null("").dictionary_encode()
    values = [cell.rstrip("\0").strip() for cell in encoded.dictionary.to_pylist()]
    values = [value.capitalize() if value.lower() in _ANSWERS else value for value in values]
    return values, np.asarray(encoded.indices)


def _number_in_text(file: TableFile, column: int, row: int, value: str) -> UserError:
    return UserError(
        f"{file.place(row)}: column {file.name(column)}: got the number {clip(value, 60)} in a text column, expected"
        " only numbers or only text; correct the cells, or name the column in data.categorical or data.ignore"
    )


def _refuse_free_text(file: TableFile, found: dict[int, set[str]], rows: int) -> None:
    """Refuse columns such as names and dates. As categories they would train without an error, but badly."""
    refused = [column for column, values in found.items() if not _are_categories(sorted(values), rows)]
    if refused:
        names = listed([file.name(column) for column in refused])
        example = clip(max(file.cells(refused[0])[:3], key=len), 40)
        raise UserError(
            f"{file.path}: {'column' if len(refused) == 1 else 'columns'} {names}: got many distinct strings such as"
            f" {example!r}, expected numbers or categories; convert them to numbers, or name them in data.ignore or"
            " data.categorical"
        )


def _are_categories(values: Sequence[str], rows: int) -> bool:
    if len(values) <= _FEW_CATEGORIES:
        return True
    quantities = sum(_QUANTITY.match(value) is not None for value in values)
    return len(values) <= min(_MOST_CATEGORIES, rows // 2) and 2 * quantities < len(values)
