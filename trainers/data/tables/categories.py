"""Detects the categorical columns of a table and one-hot encodes them."""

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
from gosgd.trainers.data.files.numbers import (
    BOOLEAN_VALUES,
    MISSING_MARKERS,
    is_currency_amount,
    is_number,
    parse_number,
)
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.data.tables.base import TableFile
from gosgd.trainers.data.tables.classes import describe_similar_spellings
from gosgd.trainers.data.tables.columns import Columns
from gosgd.utils.errors import UserError, clip

_MAX_CATEGORIES = 100
_LOW_CARDINALITY = 10
"""A text column with at most this many distinct values is categorical, even if they look numeric (`36 months`)."""
_NUMBER_LIKE_PREFIX = re.compile(r"\W{0,3}\d|[A-Z]{3} \d")
"""Matches the start of a price, a date or a number with a unit."""
_YES_NO = ("no", "yes")
_PANDAS_NA_VALUES = ("na", "n/a", "#n/a", "<na>", "nan", "none", "null")


@dataclass
class Categories:
    """Encoder for a categorical column, built from its sorted training values. An empty cell is a category too.

    A binary column becomes one feature, which is 1 for the second value. Other columns are one-hot encoded.
    """

    values: list[str]
    _index_by_value: dict[str, int] = field(init=False)
    _spellings: dict[Decimal | str, list[str]] = field(init=False)

    def __post_init__(self) -> None:
        self._index_by_value = {value: index for index, value in enumerate(self.values)}
        self._spellings = {}
        for value in self.values:
            self._spellings.setdefault(_canonical_value(value), []).append(value)

    @property
    def features(self) -> list[str]:
        """The categories that get a one-hot feature: all of them, or only the second if there are just two."""
        return self.values[1:] if len(self.values) == 2 else self.values

    def encode(self, cells: pa.Array) -> tuple[npt.NDArray[np.float32], list[str]]:
        """Encode string cells as a [rows, features] array, and also return the unknown values.

        An unknown value is encoded as all zeros, or as 0.5 in a binary column, so that it favours no category.
        """
        unique_values, indices = _dictionary_encode(cells)
        category_ids = np.array([self._position(value) for value in unique_values])
        feature_category_ids = np.arange(len(self.values) - len(self.features), len(self.values))
        features = (category_ids[:, None] == feature_category_ids).astype(np.float32)
        if len(self.values) == 2:
            features[category_ids < 0] = 0.5
        return features[indices], [unique_values[index] for index in np.flatnonzero(category_ids < 0)]

    def ambiguous_categories(self, cells: pa.Array) -> list[str]:
        """Return categories that a non-string cell could equally stand for, such as `01` and `1` for the integer 1."""
        non_strings = (value for value in cells.unique().to_pylist() if not isinstance(value, str))
        candidates = (self._spellings.get(_canonical_value(str(value)), []) for value in non_strings)
        return next((spellings for spellings in candidates if len(spellings) > 1), [])

    def _position(self, value: str) -> int:
        """Return the category index, or -1 if unknown. Tolerates pandas turning `01000` into 1000 and `NA` into NaN."""
        if value in self._index_by_value:
            return self._index_by_value[value]
        spellings = self._spellings.get(_canonical_value(value), [])
        may_be_real_value = normalize_name(value) in ("na", "none")  # may not mean "missing": NA = North America
        return self._index_by_value[spellings[0]] if len(spellings) == 1 and not may_be_real_value else -1


def _canonical_value(value: str) -> Decimal | str:
    """Return a canonical form, so that different spellings of a number, bool, NaN or accented text compare equal."""
    if normalize_name(value) in _PANDAS_NA_VALUES:
        return ""
    try:
        decimal_value = Decimal(value)  # float rounding would make long numeric codes collide
    except InvalidOperation:
        return value.lower() if value.lower() in BOOLEAN_VALUES else unicodedata.normalize("NFC", value)
    return decimal_value if decimal_value.is_finite() else value


def find_categories(file: TableFile, columns: Columns) -> dict[int, Categories]:
    """Scan the whole file for the values of each categorical column, and return one-hot encoders by column index."""
    values_by_col: dict[int, set[str]] = {
        column: set() for column in columns.features if column in columns.categorical or _holds_text(file, column)
    }
    if not values_by_col:
        return {}
    rows = 0
    for block in file.blocks(list(values_by_col)):
        for (column, values), cells in zip(values_by_col.items(), block, strict=True):
            is_declared = column in columns.categorical
            if is_declared or len(values) <= _MAX_CATEGORIES:
                unique_values, indices = _dictionary_encode(as_text(file, column, cells))
                for i, value in enumerate(unique_values):
                    if not is_declared and value not in values and _is_finite_number(value):
                        raise _number_in_text_error(file, column, rows + int(np.argmax(indices == i)), value)
                    values.add(value)
        rows += len(block[0])
    values_by_col = {
        i: values for i, values in values_by_col.items() if i in columns.categorical or not are_prices(values)
    }
    _reject_free_text(file, {i: values for i, values in values_by_col.items() if i not in columns.categorical}, rows)
    categories = {column: Categories(sorted(values)) for column, values in values_by_col.items()}
    for column, encoder in categories.items():
        if spelling_warning := describe_similar_spellings(encoder.values):
            file.warnings.append(f"{file.path}: column {file.name(column)}: the categories {spelling_warning}")
    return categories


def are_prices(values: Collection[str]) -> bool:
    """Return whether the distinct values of a column are mostly amounts of money, and too many to be categories."""
    return len(values) > _LOW_CARDINALITY and 2 * sum(map(is_currency_amount, values)) > len(values)


def as_text(file: TableFile, column: int, cells: pa.Array) -> pa.Array:
    """Cast the cells of a categorical column to strings."""
    try:
        return cells.cast(pa.string())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
        raise UserError(
            f"{file.path}: column {file.name(column)}: got {cells.type}, expected categories; add it to data.ignore"
        ) from error


def _holds_text(file: TableFile, column: int) -> bool:
    """Return whether a column's first rows hold text but no numbers. Bools and markers like `NA` are not text."""
    cells = file.cells(column)
    if not file.may_hold_text(column) or any(map(_is_finite_number, cells)):
        return False
    if any(map(is_currency_amount, cells)):  # values like `$5` may be categories; `are_prices` checks all rows later
        return True
    return any(
        cell and normalize_name(cell) not in (*BOOLEAN_VALUES, *MISSING_MARKERS) and not is_number(cell)
        for cell in cells
    )


def _is_finite_number(cell: str) -> bool:
    values = (parse_number(cell, decimal) for decimal in (None, "point", "comma"))
    return any(value is not None and math.isfinite(value) for value in values)


def _dictionary_encode(cells: pa.Array) -> tuple[list[str], npt.NDArray[np.int32]]:
    """Return (distinct values, each cell's index into them), normalizing the case of `yes` and `no`."""
    dictionary_array = cells.fill_null("").dictionary_encode()
    values = [cell.rstrip("\0").strip() for cell in dictionary_array.dictionary.to_pylist()]
    values = [value.capitalize() if value.lower() in _YES_NO else value for value in values]
    return values, np.asarray(dictionary_array.indices)


def _number_in_text_error(file: TableFile, column: int, row: int, value: str) -> UserError:
    return UserError(
        f"{file.place(row)}: column {file.name(column)}: got the number {clip(value, 60)} in a text column, expected"
        " only numbers or only text; correct the cells, or name the column in data.categorical or data.ignore"
    )


def _reject_free_text(file: TableFile, values_by_col: dict[int, set[str]], num_rows: int) -> None:
    """Reject high-cardinality text such as names and dates, which would silently train badly if one-hot encoded."""
    free_text_cols = [
        column for column, values in values_by_col.items() if not _are_categories(sorted(values), num_rows)
    ]
    if free_text_cols:
        names = name_list([file.name(column) for column in free_text_cols])
        example = clip(max(file.cells(free_text_cols[0])[:3], key=len), 40)
        raise UserError(
            f"{file.path}: {'column' if len(free_text_cols) == 1 else 'columns'} {names}: got many distinct strings"
            f" such as {example!r}, expected numbers or categories; convert them to numbers, or name them in"
            " data.ignore or data.categorical"
        )


def _are_categories(values: Sequence[str], num_rows: int) -> bool:
    if len(values) <= _LOW_CARDINALITY:
        return True
    num_number_like = sum(_NUMBER_LIKE_PREFIX.match(value) is not None for value in values)
    return len(values) <= min(_MAX_CATEGORIES, num_rows // 2) and 2 * num_number_like < len(values)
