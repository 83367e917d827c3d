"""Strips currency symbols from price columns, and checks that each column uses a single currency."""

from collections.abc import Iterable, Mapping

import pyarrow as pa

from gosgd.trainers.data.files.numbers import is_missing, is_number, split_currency
from gosgd.trainers.data.tables.base import TableFile
from gosgd.utils.errors import UserError, clip


class Currencies:
    """Strips currency symbols from price columns. `expected` maps column indices to the symbols seen in training."""

    def __init__(self, file: TableFile, columns: Iterable[int], expected: Mapping[int, str]) -> None:
        self._file = file
        self.by_column = dict(expected)
        self._columns_with_symbol: set[int] = set()
        self._warned_columns: set[int] = set()
        for column in filter(file.may_hold_text, columns):
            currencies = (split_currency(cell)[0] for cell in dict.fromkeys(file.cells(column)))
            if currency := next(filter(None, currencies), None):
                self.by_column.setdefault(column, currency)
                self._columns_with_symbol.add(column)

    def strip(self, column: int, cells: pa.Array, first_row: int) -> pa.Array:
        """Strip the currency symbol from a block of cells. Mixed currencies in a column raise a `UserError`."""
        if (column_currency := self.by_column.get(column)) is None:
            return cells
        encoded_cells = cells.fill_null("").dictionary_encode()
        amounts = []
        for cell in encoded_cells.dictionary.to_pylist():
            currency, amount = split_currency(cell.strip())
            if currency and currency != column_currency:
                raise UserError(
                    f"{self._file.place(first_row + cells.index(cell).as_py())}: column {self._file.name(column)}: got"
                    f" {clip(cell, 60)!r}, expected an amount in {column_currency}; convert the column to one currency"
                )
            if not currency and column in self._columns_with_symbol and is_number(amount) and not is_missing(amount):
                self._warn_about_bare_number(column, amount)
            amounts.append(amount)
        return pa.array(amounts, cells.type).take(encoded_cells.indices)

    def _warn_about_bare_number(self, column: int, cell: str) -> None:
        if column not in self._warned_columns:
            self._warned_columns.add(column)
            self._file.warnings.append(
                f"{self._file.path}: column {self._file.name(column)}: {clip(cell, 60)!r} has no currency, and was read"
                f" as an amount in {self.by_column[column]}"
            )
