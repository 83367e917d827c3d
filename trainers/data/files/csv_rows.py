"""The rows of a CSV file with their line numbers."""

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
    """Yield the non-empty rows after the first `skip` lines. Misplaced quotes are an error only if `strict`."""
    line_number = skip + 1
    row_chars = 0

    def size_checked_lines() -> Iterator[str]:
        nonlocal row_chars
        for text in islice(file.lines(), skip, None):
            row_chars += len(text)  # a row has several lines if a cell has line breaks
            if row_chars > MAX_RECORD_SIZE + len("\n"):
                raise record_too_large_error(f"{file.path}, line {line_number}")
            yield text

    csv.field_size_limit(_MAX_CELL_SIZE)
    reader = csv.reader(size_checked_lines(), delimiter=delimiter, strict=strict, skipinitialspace=skip_spaces)
    try:
        for cells in reader:
            if "".join(cells).strip():
                yield CsvRow(line_number, cells)
            line_number = skip + reader.line_num + 1
            row_chars = 0
    except csv.Error as error:
        raise UserError(
            f"{file.path}:{line_number}: got invalid CSV ({error}), expected quotes around the whole cell, with inner"
            " quotes doubled"
        ) from None


class StrayQuoteDetector:
    """Detects stray `"` characters that merge several CSV rows into one cell, which parses without an error.

    Args:
        has_spaces: whether the file puts spaces after delimiters. If False, `, ` inside a cell is taken as prose.
    """

    def __init__(self, path: Path, delimiter: str, *, has_spaces: bool = False) -> None:
        self._path = path
        self._delimiter_pattern = re.compile(re.escape(delimiter) + ("" if has_spaces else "(?! )"))
        self._num_rows = 0
        self._num_suspicious = 0
        self._first_suspicious_row: CsvRow | None = None

    def check(self, row: CsvRow) -> None:
        self._num_rows += 1
        if any(self._contains_merged_rows(row.cells, column) for column, cell in enumerate(row.cells) if "\n" in cell):
            self._num_suspicious += 1
            self._first_suspicious_row = self._first_suspicious_row or row

    def _contains_merged_rows(self, cells: Cells, column: int) -> bool:
        """Return whether the lines of a multi-line cell would form full-width rows if its quotes were removed."""
        lines = [line for line in cells[column].split("\n") if line.strip()]
        if len(lines) < 2:
            return False
        first_line_count, *inner_counts, last_line_count = (
            len(self._delimiter_pattern.findall(line)) for line in lines
        )
        delimiters_per_row = len(cells) - 1
        return (
            first_line_count >= delimiters_per_row - column
            and last_line_count == column
            and all(count == delimiters_per_row for count in inner_counts)
        )

    def warning(self) -> str | None:
        """Return a warning if any checked row appears to contain stray quotes, else None."""
        if self._first_suspicious_row is None:
            return None
        # In a one-column file, every multi-line cell is flagged. If over 10% of rows are, assume that is intended.
        if len(self._first_suspicious_row.cells) == 1 and self._num_suspicious > max(1, self._num_rows // 10):
            return None
        line, cells = self._first_suspicious_row
        last_line = line + "".join(cells).rstrip("\n").count("\n")
        others_note = (
            f", and likewise in {pluralize(self._num_suspicious - 1, 'other place')}"
            if self._num_suspicious > 1
            else ""
        )
        return (
            f"{self._path}:{line}: quotes join the lines {line} to {last_line} into one row{others_note}; if they are"
            " separate rows, put quotes around each cell that has one, and double its own quotes"
        )


def row_width_error(path: Path, row: CsvRow, width: int, delimiter: str, fix: str) -> UserError:
    cell_count_text = pluralize(len(row.cells), "cell")
    return UserError(f"{path}:{row.line}: got {cell_count_text}, expected {width} separated by {delimiter!r}; {fix}")
