"""The rows of a CSV file with their line numbers."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from gosgd.trainers.data.files.record_limits import LARGEST_RECORD, too_large
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.trainers.data.summary_line import counted
from gosgd.utils.errors import UserError

_LONGEST_CELL = 2**31 - 1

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
            if size > LARGEST_RECORD + len("\n"):
                raise too_large(f"{file.path}, line {line}")
            yield text

    csv.field_size_limit(_LONGEST_CELL)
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


class StrayQuotes:
    """Detects stray quotes that merge several rows into one cell. The parser accepts this, because it is valid CSV.

    Args:
        has_spaces: whether delimiters may be followed by a space. If not, such a delimiter counts as punctuation.
    """

    def __init__(self, path: Path, delimiter: str, *, has_spaces: bool = False) -> None:
        self._path = path
        self._delimiter = re.compile(re.escape(delimiter) + ("" if has_spaces else "(?! )"))
        self._rows = 0
        self._found = 0
        self._first: CsvRow | None = None

    def check(self, row: CsvRow) -> None:
        self._rows += 1
        if any(self._holds_rows(row.cells, column) for column, cell in enumerate(row.cells) if "\n" in cell):
            self._found += 1
            self._first = self._first or row

    def _holds_rows(self, cells: Cells, column: int) -> bool:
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
        if self._first is None:
            return None
        # In a single-column file, every multi-line cell looks like merged rows. Assume intent if they are frequent.
        if len(self._first.cells) == 1 and self._found > max(1, self._rows // 10):
            return None
        line, cells = self._first
        last = line + "".join(cells).rstrip("\n").count("\n")
        others_note = f", and likewise in {counted(self._found - 1, 'other place')}" if self._found > 1 else ""
        return (
            f"{self._path}:{line}: quotes join the lines {line} to {last} into one row{others_note}; if they are"
            " separate rows, put quotes around each cell that has one, and double its own quotes"
        )


def wrong_width(path: Path, row: CsvRow, width: int, delimiter: str, fix: str) -> UserError:
    got = counted(len(row.cells), "cell")
    return UserError(f"{path}:{row.line}: got {got}, expected {width} separated by {delimiter!r}; {fix}")
