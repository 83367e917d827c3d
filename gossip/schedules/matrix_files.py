"""Reads communication matrices from .npy and .csv files, and graphs from edge lists."""

import csv
import math
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.schedules.edge_lists import EDGE_LIST_SUFFIXES, is_edge_list_header, parse_edge_list, split_edge_list
from gosgd.utils.byte_sizes import size as format_size
from gosgd.utils.delimiters import ROWS_FOR_DELIMITER, find_delimiter
from gosgd.utils.errors import UserError, describe

MATRIX_SUFFIXES = (".npy", ".csv", *EDGE_LIST_SUFFIXES)
_MAX_BYTES = {".npy": 10**9, ".csv": 10**8}
_MAX_ROWS = 1_000_000
_COMMENT_PATTERN = re.compile(r"#(?![A-Z/0]+[!?]|N/A).*")
"""Matches `#` comments, but not spreadsheet error values such as #DIV/0!."""
_NUMBER_PATTERN = re.compile(r"([+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?) *(?:/ *([1-9]\d*)|(%))?")


class _CsvLine(NamedTuple):
    number: int
    cells: list[str]


def read_matrices(path: Path, workers: int) -> Any:
    """Read a matrix [n, n], a stack [T, n, n] or a networkx graph. In a CSV file, matrices are stacked vertically.

    Raises `UserError` if the file is unreadable, is too large, or does not contain square numeric matrices.
    """
    suffix = ".npy" if path.suffix.lower() == ".npy" else ".csv"
    try:
        if (nbytes := path.stat().st_size) > _MAX_BYTES[suffix]:
            raise UserError(
                f"{path}: got {format_size(nbytes)}, expected a {path.suffix} file of at most"
                f" {format_size(_MAX_BYTES[suffix])}; return the matrices from a function package.module:name instead"
            )
        if path.suffix.lower() in EDGE_LIST_SUFFIXES:
            return parse_edge_list(path, split_edge_list(_read_text(path)), workers)
        return _read_npy(path, workers) if suffix == ".npy" else _read_csv(path, workers)
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror}), expected a file with a matrix") from None


def _check_size(path: Path, rows: int, width: int, workers: int) -> None:
    """Reject a file that is too large before it is converted. The exact shape is checked afterwards."""
    if width > workers + 2:  # a row may also have an index, and an entry for the central variable
        raise UserError(
            f"{path}: got rows of {width:,} entries, expected {workers} for {workers} workers, or one more for the"
            " central variable; change the matrix or the number of workers"
        )
    if rows > _MAX_ROWS:
        raise UserError(
            f"{path}: got {rows:,} rows, expected at most {_MAX_ROWS:,}; return the matrices from a function"
            " package.module:name instead"
        )


def _read_npy(path: Path, workers: int) -> NDArray[Any]:
    try:
        mapped = np.lib.format.open_memmap(path, "r")
    except (ValueError, EOFError) as error:
        raise UserError(
            f"{path}: cannot be read as an array of numbers ({error}), expected a file from numpy.save"
        ) from None
    *leading_sizes, width = mapped.shape or (1,)
    _check_size(path, math.prod(leading_sizes), width, workers)
    return np.array(mapped)


def _read_csv(path: Path, workers: int) -> Any:
    text = _read_text(path)
    _check_size(path, text.count("\n"), 0, workers)
    lines = []
    try:
        for line in _split_into_cells(text):
            if len(line.cells) > workers + 2 and _parse_number(line.cells[-1]) is not None:
                _check_size(path, 0, sum(_parse_number(cell) is not None for cell in line.cells), workers)
            lines.append(line)
    except csv.Error as error:
        raise UserError(
            f"{path}: cannot be read as CSV ({error}), expected one line for each row of the matrix"
        ) from None
    if _is_edge_list(lines):
        return parse_edge_list(path, lines, workers)
    _check_label_order(path, lines)
    lines = _without_labels(lines)
    if not lines:
        raise UserError(f"{path}: got no numbers, expected one line for each row of the matrix")
    size = len(lines[0].cells)
    rows = []
    for number, cells in lines:
        if len(cells) != size:
            raise UserError(f"{path}:{number}: got {len(cells)} entries, expected {size} as in line {lines[0].number}")
        rows.append([_parse_number(cell) for cell in cells])
        if None in rows[-1]:
            column = rows[-1].index(None)
            raise UserError(
                f"{path}:{number}: got {describe(cells[column])} as entry {column + 1}, expected a number such as 0,"
                " 0.25 or 1/3"
            )
    if len(rows) % size:
        raise UserError(
            f"{path}: got {len(rows)} rows of {size} entries, expected a square matrix, or several square matrices"
            " stacked vertically"
        )
    return np.array(rows, np.float64).reshape(-1, size, size)


def _read_text(path: Path) -> str:
    try:
        text = path.read_text("utf-8-sig")
    except UnicodeDecodeError as error:
        actual = f"the byte 0x{error.object[error.start]:02x}"
    else:
        if "\0" not in text.rstrip("\0"):
            return text
        actual = "zero bytes"
    raise UserError(f"{path}: got {actual}, expected UTF-8 text; save the file as UTF-8")


def _split_into_cells(text: str) -> Iterator[_CsvLine]:
    """Split the non-empty lines into cells."""
    stripped_lines = [_COMMENT_PATTERN.sub("", line).strip(" \x1a") for line in text.splitlines()]

    def split(delimiter: str) -> Iterator[_CsvLine]:
        reader = csv.reader(stripped_lines, delimiter=delimiter, skipinitialspace=True)
        for row in reader:
            cells = [cell.strip() for cell in row]
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield _CsvLine(reader.line_num, cells)

    def count_entries(cells: list[str]) -> int:
        """A row of a matrix may begin with a label, but ends in numbers. `0,5 0,5` does not if split at commas."""
        return 0 if None in map(_parse_number, cells[-2:]) else len(cells)

    delimiter = find_delimiter(
        lambda candidate: (line.cells for line in islice(split(candidate), ROWS_FOR_DELIMITER)), count_entries
    )
    return split(delimiter)


def _is_edge_list(lines: list[_CsvLine]) -> bool:
    """Recognize lines of two nodes and an optional weight. Outside its labels, a matrix has no entry above 1."""
    if lines and len(lines[0].cells) == 2 and is_edge_list_header(lines[0].cells):
        return True
    rows = [cells for _, cells in lines if cells[0].isdecimal()]
    if not rows or not all(len(cells) in (2, 3) and cells[1].isdecimal() for cells in rows):
        return False
    return any((_parse_number(cell) or 0) > 1 for _, cells in _without_labels(lines) for cell in cells[:2])


def _check_label_order(path: Path, lines: list[_CsvLine]) -> None:
    """Reject a table whose row and column labels are ordered differently, because entries are read by position."""
    row_labels = [
        cells[0] for _, cells in lines if _parse_number(cells[0]) is None and _parse_number(cells[-1]) is not None
    ]
    for line_number, cells in lines:
        col_labels = cells[-len(row_labels) :]
        if col_labels != row_labels and sorted(col_labels) == sorted(row_labels):
            raise UserError(
                f"{path}:{line_number}: got the columns {', '.join(col_labels)}, expected the same order as the rows:"
                f" {', '.join(row_labels)}"
            )


def _without_labels(lines: list[_CsvLine]) -> list[_CsvLine]:
    """Strip the titles, header row and index column that spreadsheets and pandas add."""
    lines = [
        line for line in lines if any(_parse_number(cell) is not None or cell.lower() == "nan" for cell in line.cells)
    ]
    size = len(lines) - 1
    # Drop a header of column indices. Check the line count too, because "0, 1" may also be a row of a 2 x 2 matrix.
    if size > 1 and len(lines[0].cells) - size in (0, 1) and _is_index_sequence(lines[0].cells[-size:]):
        lines = lines[1:]
    first_column = [line.cells[0] for line in lines]
    has_row_labels = all(_parse_number(cell) is None for cell in first_column)
    if has_row_labels or (len(lines[0].cells) == len(lines) + 1 and _is_index_sequence(first_column)):
        return [_CsvLine(line_number, cells[1:]) for line_number, cells in lines]
    return lines


def _is_index_sequence(cells: list[str]) -> bool:
    return any(cells == [str(start + index) for index in range(len(cells))] for start in (0, 1))


def _parse_number(cell: str) -> float | None:
    """Parse a number, fraction or percentage. Entries are at most 1, so a comma is never a thousands separator."""
    match = _NUMBER_PATTERN.fullmatch(cell.replace(",", "."))
    if match is None:
        return None
    number, denominator, percent = match.groups()
    return float(number) / (100 if percent else float(denominator or 1))
