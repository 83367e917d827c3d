"""The rows of a CSV file with their line numbers."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from gosgd.trainers.data.files.record_limits import MAX_RECORD_SIZE, record_too_large_error
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.trainers.data.summary_line import pluralize
from gosgd.utils.errors import UserError

_MAX_CELL_SIZE = 2**31 - 1

Cells = list[str]


class CsvRow(NamedTuple):
    """A row of a CSV file with the number of its first line, counted from 1."""

    line: int
    cells: Cells


def csv_rows(file: TextFile, delimiter: str, skip: int, *, strict: bool, skip_spaces: bool = False) -> Iterator[CsvRow]:
    """Read the rows that are not empty, after the first `skip` lines.

    Args:
        strict: whether misplaced quotes raise a `UserError`. Otherwise they are dropped.
        skip_spaces: whether to ignore spaces after a delimiter.

    Raises:
        UserError: a row is invalid or too large.
    """
    line = skip + 1
    size = 0

    def lines() -> Iterator[str]:
        nonlocal size
        for text in islice(file.lines(), skip, None):
            size += len(text)  # a row has several lines if a cell has line breaks
            if size > MAX_RECORD_SIZE + len("\n"):
                raise record_too_large_error(f"{file.path}, line {line}")
            yield text

    csv.field_size_limit(_MAX_CELL_SIZE)
    reader = csv.reader(lines(), delimiter=delimiter, strict=strict, skipinitialspace=skip_spaces)
    try:
        for cells in reader:
            if "".join(cells).strip():
                yield CsvRow(line, cells)
            line = skip + reader.line_num + 1
            size = 0
    except csv.Error as error:
        raise UserError(
            f"{file.path}:{line}: got invalid CSV ({error}), expected quotes around the whole cell, with inner quotes"
            " doubled"
        ) from None


class StrayQuoteDetector:
    """Detects stray quotes that merge several rows into one cell. The parser accepts this, because it is valid CSV.

    Args:
        has_spaces: whether delimiters may be followed by a space. If not, such a delimiter counts as punctuation.
    """

    def __init__(self, path: Path, delimiter: str, *, has_spaces: bool = False) -> None:
        self._path = path
        self._delimiter = re.compile(re.escape(delimiter) + ("" if has_spaces else "(?! )"))
        self._num_rows = 0
        self._num_suspicious = 0
        self._first_suspicious: CsvRow | None = None

    def check(self, row: CsvRow) -> None:
        self._num_rows += 1
        if any(self._contains_merged_rows(row.cells, column) for column, cell in enumerate(row.cells) if "\n" in cell):
            self._num_suspicious += 1
            self._first_suspicious = self._first_suspicious or row

    def _contains_merged_rows(self, cells: Cells, column: int) -> bool:
        """Return whether the lines of a multi-line cell would form full-width rows if its quotes were removed."""
        lines = [line for line in cells[column].split("\n") if line.strip()]
        if len(lines) < 2:
            return False
        first, *inner, last = (len(self._delimiter.findall(line)) for line in lines)
        delimiters_per_row = len(cells) - 1
        return (
            first >= delimiters_per_row - column
            and last == column
            and all(count == delimiters_per_row for count in inner)
        )

    def warning(self) -> str | None:
        """Return a warning if any checked row appears to contain stray quotes, else None."""
        if self._first_suspicious is None:
            return None
        # In a single-column file, every multi-line cell looks like merged rows. Assume intent if they are frequent.
        if len(self._first_suspicious.cells) == 1 and self._num_suspicious > max(1, self._num_rows // 10):
            return None
        line, cells = self._first_suspicious
        last = line + "".join(cells).rstrip("\n").count("\n")
        others_note = (
            f", and likewise in {pluralize(self._num_suspicious - 1, 'other place')}"
            if self._num_suspicious > 1
            else ""
        )
        return (
            f"{self._path}:{line}: quotes join the lines {line} to {last} into one row{others_note}; if they are"
            " separate rows, put quotes around each cell that has one, and double its own quotes"
        )


def row_width_error(path: Path, row: CsvRow, width: int, delimiter: str, fix: str) -> UserError:
    got = pluralize(len(row.cells), "cell")
    return UserError(f"{path}:{row.line}: got {got}, expected {width} separated by {delimiter!r}; {fix}")
