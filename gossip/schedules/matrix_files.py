"""Reads communication matrices from .npy, .csv and .txt files, and graphs from edge lists."""

import csv
import math
import re
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.schedules.edge_lists import (
    EDGE_LIST_SUFFIXES,
    Edge,
    Line,
    is_fraction,
    node_columns,
    nodes_of,
    parse_edge_list,
    parse_number,
    split_edge_list,
    to_graph,
)
from gosgd.utils.byte_sizes import size as format_size
from gosgd.utils.delimiters import ROWS_FOR_DELIMITER, find_delimiter
from gosgd.utils.errors import UserError, describe

MATRIX_SUFFIXES = (".npy", ".csv", ".txt", *EDGE_LIST_SUFFIXES)
_MAX_BYTES = {".npy": 10**9, ".csv": 10**8}
_MAX_ROWS = 1_000_000
_COMMENT_PATTERN = re.compile(r"#(?![A-Z/0]+[!?]|N/A).*")
"""Matches `#` comments, but not spreadsheet error values such as #DIV/0!."""
_SEPARATOR_LINE = re.compile(r'\A"?sep=."?[^\w\n]*$', re.IGNORECASE | re.MULTILINE)
"""Matches the first line with which a CSV file may tell Excel its delimiter."""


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
            return to_graph(parse_edge_list(path, split_edge_list(_read_text(path)), workers))
        return _read_npy(path, workers) if suffix == ".npy" else _read_matrices_or_edges(path, workers)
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


def _attempt[Result](read: Callable[[], Result]) -> Result | UserError:
    try:
        return read()
    except UserError as error:
        return error


def _read_matrices_or_edges(path: Path, workers: int) -> Any:
    """Read a text file in both ways, and take the result that fits the workers."""
    text, is_csv = _read_text(path), path.suffix.lower() == ".csv"
    table = _read_table(path, text, workers)
    lines = table if is_csv else list(split_edge_list(text))
    matrices = _attempt(lambda: _to_matrices(path, table))
    edges = _attempt(lambda: parse_edge_list(path, lines, workers))
    has_header = any(node_columns(line.cells) for line in lines[:ROWS_FOR_DELIMITER])
    fits_as_matrices = (
        not isinstance(matrices, UserError)
        and len(matrices[0]) in (workers, workers + 1)
        and matrices.max() <= 1
        and not has_header
    )
    fits_as_edges = not isinstance(edges, UserError) and len(nodes_of(edges)) == workers
    if fits_as_matrices and fits_as_edges:
        raise UserError(
            f"{path}: got lines that could be a mixing matrix or an edge list, expected only one reading; save a matrix"
            " as a .npy file, and edges as a .edges file or with the header source,target"
        )
    # If neither fits, the likelier reading has the more useful error.
    if is_csv:
        is_graph = has_header or (fits_as_edges and len(lines) < 2) or _has_node_above_one(table, edges)
    else:
        is_graph = fits_as_edges or not any(is_fraction(cell) for line in table for cell in line.cells[:2])
    result = edges if is_graph and not fits_as_matrices else matrices
    if isinstance(result, UserError):
        raise result
    return to_graph(result) if isinstance(result, list) else result


def _read_table(path: Path, text: str, workers: int) -> list[Line]:
    _check_size(path, text.count("\n"), 0, workers)
    lines = []
    try:
        for line in _split_into_cells(text):
            if len(line.cells) > workers + 2 and parse_number(line.cells[-1]) is not None:
                _check_size(path, 0, sum(parse_number(cell) is not None for cell in line.cells), workers)
            lines.append(line)
    except csv.Error as error:
        raise UserError(
            f"{path}: cannot be read as CSV ({error}), expected one line for each row of the matrix"
        ) from None
    return lines


def _to_matrices(path: Path, lines: list[Line]) -> NDArray[np.float64]:
    _check_label_order(path, lines)
    lines = _without_labels(lines)
    if not lines:
        raise UserError(f"{path}: got no numbers, expected one line for each row of the matrix")
    size = len(lines[0].cells)
    rows = []
    for number, cells in lines:
        if len(cells) != size:
            raise UserError(f"{path}:{number}: got {len(cells)} entries, expected {size} as in line {lines[0].number}")
        rows.append([parse_number(cell) for cell in cells])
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
            return _SEPARATOR_LINE.sub("", text)
        actual = "zero bytes"
    raise UserError(f"{path}: got {actual}, expected UTF-8 text; save the file as UTF-8")


def _split_into_cells(text: str) -> Iterator[Line]:
    """Split the non-empty lines into cells."""
    stripped_lines = [_COMMENT_PATTERN.sub("", line).strip(" \x1a") for line in text.splitlines()]

    def split(delimiter: str) -> Iterator[Line]:
        reader = csv.reader(stripped_lines, delimiter=delimiter, skipinitialspace=True)
        for row in reader:
            cells = [cell.strip() for cell in row]
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield Line(reader.line_num, cells)

    def count_entries(cells: list[str]) -> int:
        """A row of a matrix may begin with a label, but ends in numbers. `0,5 0,5` does not if split at commas."""
        return 0 if None in map(parse_number, cells[-2:]) else len(cells)

    delimiter = find_delimiter(
        lambda candidate: (line.cells for line in islice(split(candidate), ROWS_FOR_DELIMITER)), count_entries
    )
    return split(delimiter)


def _has_node_above_one(lines: list[Line], edges: list[Edge] | UserError) -> bool:
    """Recognize lines of two nodes and an optional weight. Outside its labels, a matrix has no entry above 1."""
    if not isinstance(edges, UserError):
        return not nodes_of(edges) <= {"0", "1"}
    rows = [cells for _, cells in lines if cells[0].isdecimal()]
    if not rows or not all(len(cells) in (2, 3) and cells[1].isdecimal() for cells in rows):
        return False
    return any((parse_number(cell) or 0) > 1 for _, cells in _without_labels(lines) for cell in cells[:2])


def _check_label_order(path: Path, lines: list[Line]) -> None:
    """Reject a table whose row and column labels are ordered differently, because entries are read by position."""
    row_labels = [
        cells[0] for _, cells in lines if parse_number(cells[0]) is None and parse_number(cells[-1]) is not None
    ]
    for line_number, cells in lines:
        col_labels = cells[-len(row_labels) :]
        if col_labels != row_labels and sorted(col_labels) == sorted(row_labels):
            raise UserError(
                f"{path}:{line_number}: got the columns {', '.join(col_labels)}, expected the same order as the rows:"
                f" {', '.join(row_labels)}"
            )


def _without_labels(lines: list[Line]) -> list[Line]:
    """Strip the titles, header row and index column that spreadsheets and pandas add."""
    lines = [
        line for line in lines if any(parse_number(cell) is not None or cell.lower() == "nan" for cell in line.cells)
    ]
    size = len(lines) - 1
    # Drop a header of column indices. Check the line count too, because "0, 1" may also be a row of a 2 x 2 matrix.
    if size > 1 and len(lines[0].cells) - size in (0, 1) and _is_index_sequence(lines[0].cells[-size:]):
        lines = lines[1:]
    first_column = [line.cells[0] for line in lines]
    has_row_labels = all(parse_number(cell) is None for cell in first_column)
    if has_row_labels or (len(lines[0].cells) == len(lines) + 1 and _is_index_sequence(first_column)):
        return [Line(line_number, cells[1:]) for line_number, cells in lines]
    return lines


def _is_index_sequence(cells: list[str]) -> bool:
    return any(cells == [str(start + index) for index in range(len(cells))] for start in (0, 1))
