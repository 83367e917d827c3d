"""Converts table cells to features and targets, and reports the location of invalid cells."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from gosgd.trainers.data.files.numbers import (
    BOOLEAN_VALUES,
    DecimalSeparator,
    decimal_separator,
    is_currency_amount,
    is_missing,
    is_number,
    parse_number,
    split_currency,
)
from gosgd.trainers.data.preprocessing import TableLayout
from gosgd.trainers.data.summary_line import name_list, pluralize
from gosgd.trainers.data.tables.base import TableFile
from gosgd.trainers.data.tables.binary_files import MemoryTable
from gosgd.trainers.data.tables.categories import Categories, as_text
from gosgd.trainers.data.tables.columns import Columns
from gosgd.trainers.data.tables.csv_file import CsvTable
from gosgd.trainers.data.tables.currencies import Currencies
from gosgd.utils.checks import Violation
from gosgd.utils.errors import UserError, clip

_MIN_ROWS_FOR_TOTALS_CHECK = 10
"""Minimum row count for warning that the last row is a spreadsheet total. With fewer, sums can match by chance."""
_DECIMAL_BY_DELIMITER: dict[str, DecimalSeparator] = {",": "point", ";": "comma"}
"""The decimal separator that a CSV delimiter suggests: spreadsheets use `;` in locales with a decimal comma."""


class CellReader:
    """Converts the cells of one table file to feature and target arrays.

    Args:
        fallback_decimal: decimal separator to assume if it cannot be inferred from this file.
        currencies: the currency symbol that each price column had in training, by column index in this file.

    Attributes:
        unknown_categories: maps a column index to the first value read that is not among that column's categories.
    """

    def __init__(
        self,
        file: TableFile,
        columns: Columns,
        categories: dict[int, Categories],
        decimal: DecimalSeparator | None,
        fallback_decimal: DecimalSeparator | None = None,
        currencies: dict[int, str] | None = None,
    ) -> None:
        self.file = file
        self.columns = columns
        self.categories = categories
        self._numeric_columns = [column for column in columns.features if column not in categories]
        self.unknown_categories: dict[int, str] = {}
        numeric = [*self._numeric_columns, columns.target] if columns.has_numeric_target else self._numeric_columns
        self._currencies = Currencies(file, numeric, currencies or {})
        self.decimal = decimal or self._infer_decimal_separator(numeric, fallback_decimal)
        self.rows = 0  # number of rows read so far
        self._missing: Counter[int] = Counter()

    def notes(self) -> str:
        """Format notes such as ` (no header, decimal comma)` for the dataset summary; empty if there are none."""
        notes = [*self.file.notes, "decimal comma"] if self.decimal == "comma" else self.file.notes
        return f" ({', '.join(notes)})" if notes else ""

    def feature_names(self) -> list[str]:
        """Return the feature names. One-hot features are named `column=value`."""
        names = []
        for column in self.columns.features:
            title = self.file.title(column)
            if column in self.categories:
                names += [f"{title}={value}" for value in self.categories[column].features]
            else:
                names.append(title)
        return names

    def layout(self) -> TableLayout:
        """Return this file's column roles and categories, so that test and inference files get the same features."""
        return TableLayout(
            path=str(self.file.path),
            format=self.file.format,
            names=self.file.names,
            width=self.file.width,
            target=self.columns.target,
            features=self.columns.features,
            empty=self.columns.empty,
            categories={column: encoder.values for column, encoder in self.categories.items()},
            decimal=self.decimal,
            currencies=self._currencies.by_column,
        )

    def feature_blocks(self, others: Sequence[int] = ()) -> Iterator[tuple[npt.NDArray[np.float64], list[list[Any]]]]:
        """For each block of rows, yield the features [rows, F] and the raw cells of the columns in `others`."""
        num_features = len(self.columns.features)
        skipped_before = len(self.file.skipped)
        for arrays in self.file.blocks([*self.columns.features, *others]):
            yield (
                self._encode_features(arrays[:num_features]).astype(np.float64),
                [cells.to_pylist() for cells in arrays[num_features:]],
            )
            self.rows += len(arrays[0])
        self._warn_about_imputation()
        self.file.warnings += [f"{self.file.path}: skipped {rows}" for rows in self.file.skipped[skipped_before:]]

    def read_into(self, x: npt.NDArray[np.float64], y: npt.NDArray[Any], values: dict[str, int]) -> None:
        """Read the whole file into the leading rows of the preallocated arrays `x` and `y`.

        Args:
            x: output features, [N, F].
            y: output regression targets or label indices, [N].
            values: maps each distinct label to its index. New labels are added in place.
        """
        features, empty_columns = self.columns.features, self.columns.empty
        for target, *other_arrays in self.file.blocks([self.columns.target, *features, *empty_columns]):
            row_slice = slice(self.rows, self.rows + len(target))
            x[row_slice] = self._encode_features(other_arrays[: len(features)])
            y[row_slice] = (
                self._parse_regression_targets(target)
                if self.columns.has_numeric_target
                else self._encode_labels(target, values)
            )
            for column, cells in zip(empty_columns, other_arrays[len(features) :], strict=True):
                self._check_column_is_empty(column, cells)
            self.rows = row_slice.stop
        self._warn_about_imputation()
        if self.columns.has_numeric_target:
            self._warn_if_totals_row(y[: self.rows])

    def _warn_if_totals_row(self, y: npt.NDArray[np.float64]) -> None:
        if (
            len(y) >= _MIN_ROWS_FOR_TOTALS_CHECK
            and y[-1] not in y[:-1]
            and math.isclose(y[-1], y[:-1].sum(), rel_tol=1e-4)
        ):
            problem = "the last target is the sum of all others; if this row is a total, remove it"
            self.file.warnings.append(Violation(f"{self.file.place(len(y) - 1)}: {problem}", "ambiguous_data"))

    def _warn_about_imputation(self) -> None:
        if self._missing:
            count_notes = [
                f"{num_features:,} in {self.file.name(column)}" for column, num_features in self._missing.most_common()
            ]
            self.file.warnings.append(
                f"{self.file.path}: imputed {pluralize(self._missing.total(), 'missing value')} with the training mean"
                f" ({name_list(count_notes)})"
            )

    def _infer_decimal_separator(
        self, numeric: list[int], fallback: DecimalSeparator | None
    ) -> DecimalSeparator | None:
        if not isinstance(self.file, CsvTable):  # Parquet and Arrow store numbers natively, except prices like "$1.50"
            numeric = [col for col in numeric if col in self._currencies.by_column and self.file.may_hold_text(col)]
            if not numeric:
                return None
        decimal, ambiguous = decimal_separator(row[col] for row in self.file.preview for col in numeric)
        if decimal or ambiguous is None:
            return decimal or fallback
        locale_decimal = _DECIMAL_BY_DELIMITER.get(self.file.delimiter) if isinstance(self.file, CsvTable) else None
        if fallback is not None and fallback == locale_decimal:
            return fallback
        separator: DecimalSeparator = "comma" if "," in ambiguous else "point"
        if locale_decimal is not None and fallback != separator:
            fallback = None  # do not reuse the training file's separator: this file's delimiter implies another locale
        message = f"{self.file.path}: {ambiguous!r} is ambiguous: it may have a decimal or a thousands separator"
        # Do not assume a decimal point for a price such as $1.234, because few prices have three decimals.
        if fallback is None and (separator == "comma" or is_currency_amount(ambiguous)):
            raise UserError(f"{message}; set data.decimal to comma or point")
        if "comma" in (fallback, locale_decimal, separator):
            warning = f"{message}, and was read with a decimal {fallback or 'point'}; set data.decimal to choose"
            self.file.warnings.append(warning if fallback else Violation(warning, "ambiguous_data"))
        return fallback

    def _encode_features(self, arrays: list[pa.Array]) -> npt.NDArray[np.float64]:
        """Convert one Arrow array per column to a feature matrix [rows, F], one-hot encoding categorical columns."""
        if not self.categories:
            return self._parse_numeric_columns(arrays)
        cells = dict(zip(self.columns.features, arrays, strict=True))
        features_by_column: dict[int, npt.NDArray[Any]] = {
            index: self._encode_categorical(index, cells[index]) for index in self.categories
        }
        if self._numeric_columns:
            features_by_column |= zip(
                self._numeric_columns,
                self._parse_numeric_columns([cells[index] for index in self._numeric_columns]).T,
                strict=True,
            )
        return np.column_stack([features_by_column[column] for column in self.columns.features])

    def _encode_categorical(self, column: int, cells: pa.Array) -> npt.NDArray[np.float32]:
        categories = self.categories[column]
        features, unknown_values = categories.encode(as_text(self.file, column, cells))
        location = f"{self.file.path}: column {self.file.name(column)}"
        if unknown_values and column not in self.unknown_categories:
            self.unknown_categories[column] = unknown_values[0]
            effect = "feature is 0.5, between the two known ones" if len(categories.values) == 2 else "features are 0"
            self.file.warnings.append(
                f"{location} has categories such as {clip(unknown_values[0], 60)!r} that the model's encoding does not"
                f" have; their {effect}"
            )
        if isinstance(self.file, MemoryTable) and (ambiguous := categories.ambiguous_categories(cells)):
            warning = (
                f"{location}: parsed values cannot tell the categories {ambiguous[0]!r} and {ambiguous[1]!r} apart;"
                " pass the file, or read it with dtype=str and keep_default_na=False"
            )
            if warning not in self.file.warnings:
                self.file.warnings.append(warning)
        return features

    def _parse_numeric_columns(self, arrays: list[pa.Array]) -> npt.NDArray[np.float64]:
        """Return the values of the columns that hold numbers, [rows, columns], with NaN for missing ones."""
        if isinstance(self.file, CsvTable):  # one call for all columns is much faster for wide tables
            clean_cells = [
                self._currencies.strip(*pair, self.rows) for pair in zip(self._numeric_columns, arrays, strict=True)
            ]
            x = _to_numbers(pa.concat_arrays(clean_cells), self.decimal).reshape(len(arrays), -1).T
        else:
            x = np.stack(
                [self._column_to_float(*pair) for pair in zip(self._numeric_columns, arrays, strict=True)], axis=1
            )
        if not np.isfinite(x).all():
            if len(bad_indices := np.argwhere(np.isinf(x))):
                row, feature = bad_indices[0].tolist()
                raise self._not_a_number_error(row, self._numeric_columns[feature], arrays[feature][row].as_py())
            self._missing += Counter(dict(zip(self._numeric_columns, np.isnan(x).sum(0).tolist(), strict=True)))
        return x

    def _column_to_float(self, column: int, cells: pa.Array) -> npt.NDArray[np.float64]:
        if pa.types.is_dictionary(cells.type):
            cells = cells.dictionary_decode()
        if cells.type in (pa.string(), pa.large_string()):
            return _to_numbers(self._currencies.strip(column, cells, self.rows), self.decimal)
        try:
            return np.asarray(cells.cast(pa.float64(), safe=False))
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            raise UserError(
                f"{self.file.path}: column {self.file.name(column)}: got {cells.type}, expected numbers; add it to"
                " data.ignore"
            ) from error

    def _not_a_number_error(self, row: int, column: int, value: object) -> UserError:
        cell = "" if value is None else str(value).strip()
        hint = "correct the cell or remove its row"
        if is_number(cell) and parse_number(split_currency(cell)[1], self.decimal) is None:
            hint = f"the decimal separator is assumed to be a {self.decimal or 'point'}; set data.decimal to change it"
        elif self.rows + row == 0 and self.file.names is None:
            hint = "correct the cell, or set data.header=true if this row names the columns"
        elif column == self.columns.target:
            hint = f"this is data.target, which is never imputed, so {hint}"
        elif not is_missing(cell) and 2 * len(set(self.file.cells(column))) <= len(self.file.preview):
            hint += ", or name the column in data.categorical or data.ignore"
        return UserError(
            f"{self.file.place(self.rows + row)}: column {self.file.name(column)}: got {clip(cell, 60)!r}, expected a"
            f" finite number; {hint}"
        )

    def _parse_regression_targets(self, cells: pa.Array) -> npt.NDArray[np.float64]:
        values = self._column_to_float(self.columns.target, cells)
        if len(bad_indices := np.flatnonzero(~np.isfinite(values))):
            raise self._not_a_number_error(int(bad_indices[0]), self.columns.target, cells[int(bad_indices[0])].as_py())
        return values

    def _encode_labels(self, cells: pa.Array, label_to_idx: dict[str, int]) -> npt.NDArray[np.int32]:
        """Convert a block of labels to indices, adding unseen labels to `label_to_idx`."""
        column_name = self.file.name(self.columns.target)
        try:
            encoded_cells = cells.cast(pa.string()).fill_null("").dictionary_encode()
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            raise UserError(
                f"{self.file.path}: column {column_name}: got {cells.type}, expected classes; set data.target to the"
                " label column"
            ) from error
        indices = np.asarray(encoded_cells.indices)
        label_ids = []
        for index, cell in enumerate(encoded_cells.dictionary.to_pylist()):
            value = cell.rstrip("\0").strip()
            if problem := self._describe_invalid_label(value):
                row = self.rows + int(np.argmax(indices == index))
                raise UserError(f"{self.file.place(row)}: column {column_name}: {problem}")
            label_ids.append(label_to_idx.setdefault(value, len(label_to_idx)))
        return np.take(np.array(label_ids, np.int32), indices)

    def _describe_invalid_label(self, value: str) -> str | None:
        if not value:
            return "got an empty cell, expected a class; fill it in or remove its row, or set data.target"
        if isinstance(self.file, CsvTable) and self.file.delimiter in value.partition("\n")[2]:
            return "got a cell that contains the following rows, expected a class; close its quote"
        return None

    def _check_column_is_empty(self, column: int, cells: pa.Array) -> None:
        for value in cells.unique().to_pylist():
            if value is not None and str(value).strip():
                row = self.rows + cells.index(value).as_py()
                raise UserError(
                    f"{self.file.place(row)}: column {column}: got {value!r}, expected an empty cell, because this"
                    " column has no name and is empty in the first rows; clear the cell, or name the column in a"
                    " header row"
                )


def _to_numbers(cells: pa.Array, decimal: DecimalSeparator | None) -> npt.NDArray[np.float64]:
    """Parse strings as floats. Missing values become NaN, bools become 1 or 0, and invalid text becomes infinity."""
    cells = pc.utf8_trim_whitespace(cells)
    clean_cells = cells = pc.if_else(pc.equal(cells, ""), None, cells)
    if decimal == "comma":
        # With a decimal comma, `1.234` means 1234. Doubling the point makes the fast cast below fail instead of
        # returning 1.234, so that the cells are parsed one by one.
        clean_cells = pc.replace_substring(pc.replace_substring(cells, ".", ".."), ",", ".")
    try:
        return np.asarray(clean_cells.cast(pa.float64()))
    except pa.ArrowInvalid:
        encoded_cells = cells.fill_null("").dictionary_encode()
        values = np.array([_parse_cell(cell, decimal) for cell in encoded_cells.dictionary.to_pylist()])
        return np.asarray(values[np.asarray(encoded_cells.indices)])


def _parse_cell(cell: str, decimal: DecimalSeparator | None) -> float:
    value = parse_number(cell, decimal)
    if value is not None:
        return value
    return np.nan if is_missing(cell) else BOOLEAN_VALUES.get(cell.lower(), np.inf)
