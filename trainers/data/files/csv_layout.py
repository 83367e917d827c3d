"""Finds the header and the first row of data of a CSV file, for corpora and for tables.

For text corpora, the header is recognized by known column names. For tables, it is inferred from the cell contents.
"""

import csv
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise

from gosgd.trainers.data.files.column_names import TARGET_NAMES, normalize_name
from gosgd.trainers.data.files.csv_rows import Cells, CsvRow
from gosgd.trainers.data.files.numbers import is_integer_literal, is_missing, is_number
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.utils.delimiters import find_delimiter

# Minimum number of data rows to compare a numeric first row with, when guessing whether that row is a header.
_MIN_ROWS_TO_COMPARE = 5
_MAX_TITLE_ROWS = 20
"""Maximum number of leading rows, which may be titles or notes, to search for the start of a CSV table."""


@dataclass
class CsvLayout:
    """The detected delimiter, header and first data rows of a CSV file."""

    delimiter: str
    header: CsvRow | None
    body: list[CsvRow]  # the first rows below the header; `layout_by_names` leaves this empty
    is_ambiguous: bool = False  # whether the first row could be either a header or data


def layout_by_names(file: TextFile, is_header: Callable[[Cells], bool]) -> CsvLayout:
    """Find the header line and delimiter whose column names satisfy `is_header`, falling back to the first line."""
    lines = list(islice(file.lines(), _MAX_TITLE_ROWS))
    fallback_layout = CsvLayout(",", None, [])
    for line_number, line in enumerate(lines, start=1):
        delimiter = _find_header_delimiter(line, is_header)
        cells = _split_line(line, delimiter)
        if is_header(cells):
            has_tabs = len(cells) == 1 and ".tsv" in file.path.suffixes
            return CsvLayout("\t" if has_tabs else delimiter, CsvRow(line_number, cells), [])
        if fallback_layout.header is None and cells:
            fallback_layout = CsvLayout(delimiter, CsvRow(line_number, cells), [])
        if line_number < len(lines) and _is_table_row(cells, _split_line(lines[line_number], delimiter)):
            break  # the data has begun, so a later cell such as `text` is a value, not a column name
    return fallback_layout


def _find_header_delimiter(line: str, is_header: Callable[[Cells], bool]) -> str:
    """Use only one line, because the texts below the header may contain any delimiter."""
    return find_delimiter(
        lambda delimiter: [_split_line(line, delimiter)],
        lambda cells: len(cells) if is_header(cells) else 0,
        may_be_space=False,
    )


def _split_line(line: str, delimiter: str) -> Cells:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])


def _is_table_row(cells: Cells, next_row: Cells) -> bool:
    """Return whether a line is a table row, not a title: it has several filled cells, and as many as the next line."""
    all_cells_filled = len(cells) > 1 and all(cell.strip() for cell in cells[1:])
    return all_cells_filled and len(next_row) == len(cells) and bool("".join(next_row).strip())


def layout_by_cells(
    records: list[CsvRow],
    delimiter: str,
    header: bool | None,
    has_title: bool,
    target: str | int,
    expected: Sequence[str],
) -> CsvLayout:
    """Split a CSV file's first rows (at least one) into header and data, dropping titles and unit rows like `kg,cm`.

    Args:
        header: whether the table has a header; None to detect it.
        has_title: whether title rows may precede the table.
        expected: the training file's column names, if known, which help to recognize the header.
    """
    start = _find_first_data_row(records)
    header_index = _find_header_row(records, start, target) if has_title else None
    if header_index is not None:
        records = records[header_index:]
    elif has_title:
        # Skip only rows without numbers, so that a malformed data row raises an error instead of being dropped.
        records = records[next((index for index in range(start) if _count_numeric_cells(records[index])), start) :]
    first_row, *other_rows = records
    is_ambiguous = False
    if header is None:
        header, is_ambiguous = _detect_header(first_row.cells, _row_cells(other_rows), target, expected)
    if not header:
        return CsvLayout(delimiter, None, records, is_ambiguous)
    while len(other_rows) > 1 and _is_units_row(other_rows[0], other_rows[1:]):
        other_rows = other_rows[1:]
    return CsvLayout(delimiter, first_row, other_rows, is_ambiguous)


def _row_cells(records: Sequence[CsvRow]) -> list[Cells]:
    return [record.cells for record in records]


def _values_recur(row: Cells, other_rows: Sequence[Cells]) -> bool:
    """Return whether most cells of `row` also occur in other, different rows, which suggests data, not a header."""
    different_rows = [other for other in other_rows if other != row and len(other) == len(row)]
    num_recurring = sum(bool(cell) and any(other[i] == cell for other in different_rows) for i, cell in enumerate(row))
    return 2 * num_recurring > len(row)


def _count_numeric_cells(record: CsvRow) -> int:
    return sum(map(is_number, record.cells))


def _find_first_data_row(records: Sequence[CsvRow]) -> int:
    """Return the index of the first row that resembles most rows in its cell count and its count of numeric cells."""
    row_shapes = [(len(record.cells), _count_numeric_cells(record)) for record in records]
    most_common = Counter(shape for shape in row_shapes if shape[1]).most_common(1)
    if not most_common:  # no row contains a number
        rows = _row_cells(records)
        return next((i for i, row in enumerate(rows[:_MAX_TITLE_ROWS]) if _values_recur(row, rows[i + 1 :])), 0)
    (usual_width, usual_numbers), _ = most_common[0]
    return next(i for i, (width, count) in enumerate(row_shapes) if width == usual_width and 2 * count > usual_numbers)


def _find_header_row(records: Sequence[CsvRow], start: int, target: str | int) -> int | None:
    """Return the index of the most likely header among the non-numeric rows above `start`."""
    width = len(records[start].cells)
    num_filled = sum(map(bool, records[start].cells))
    scores = {}
    for index, record in enumerate(records[:start]):
        names = set(record.cells) - {""}
        has_header_shape = len(record.cells) == width and 2 * len(names) >= num_filled
        # Accept the row directly above the data even if its width is wrong, so that a broken header is reported.
        is_just_above_data = index == start - 1 and len(names) > 1 and record.line == records[start].line - 1
        if (has_header_shape or is_just_above_data) and not _count_numeric_cells(record):
            scores[index] = (target in names, has_header_shape, len(names))
    return max(scores, key=scores.__getitem__, default=None)


def _is_units_row(record: CsvRow, rows_below: Sequence[CsvRow]) -> bool:
    """Detect a row of measurement units below the header: it has no numbers, and no value recurs in its column."""
    if _count_numeric_cells(record) or not _count_numeric_cells(rows_below[-1]):
        return False
    unit_cells = [cell for cell, other in zip(record.cells, rows_below[-1].cells, strict=False) if is_number(other)]
    if all(map(is_missing, unit_cells)) and "-" not in unit_cells:  # "-" may mean "no unit", not "missing"
        return False
    return not any(
        cell and cell == other for row in rows_below for cell, other in zip(record.cells, row.cells, strict=False)
    )


def _detect_header(
    first_row: Cells, rows: list[Cells], target: str | int, expected: Sequence[str]
) -> tuple[bool, bool]:
    """Return (the first row is a header, the guess is uncertain). Column names may be numeric."""
    if not any(map(is_number, first_row)):
        return not _values_recur(first_row, rows), False
    rows = [row for row in rows if len(row) == len(first_row)]
    if isinstance(target, str):
        return normalize_name(target) in map(normalize_name, first_row), False
    while len(first_row) > 1 and not first_row[-1] and not any(row[len(first_row) - 1] for row in rows):
        first_row = first_row[:-1]
    if not rows or not -len(first_row) <= target < len(first_row):
        return False, False
    label = first_row[target]
    label_counts = Counter(row[target % len(first_row)] for row in rows)
    is_text = bool(label) and not is_number(label)
    if is_text and label in label_counts:
        return False, False
    if is_text and (all(map(is_number, label_counts)) or normalize_name(label) in TARGET_NAMES):
        return True, False
    if sorted(first_row) == sorted(expected) or first_row == ["", *map(str, range(len(first_row) - 1))]:
        return True, False
    if len(rows) < _MIN_ROWS_TO_COMPARE:
        return False, False
    has_unique_label = bool(label) and label not in label_counts and min(label_counts.values()) > 1
    return _is_numeric_header(first_row, rows, has_unique_label)


def _is_numeric_header(first: Cells, other_rows: list[Cells], has_unique_label: bool) -> tuple[bool, bool]:
    """Guess whether a numeric row such as `0,1,2` or `2019,2020,kind` is a header. Return (is header, uncertain).

    Args:
        has_unique_label: whether this row's value in the target column occurs nowhere else, while all others repeat.
    """
    numeric_columns = [column for column, cell in enumerate(first) if is_number(cell)]
    integers = [int(first[column]) for column in numeric_columns if is_integer_literal(first[column])]
    differences = {second - first for first, second in pairwise(integers)}
    is_ascending = len(integers) == len(numeric_columns) > 1 and min(differences) > 0
    is_consecutive = is_ascending and differences == {1}
    has_float_column = any(not any(is_integer_literal(row[column]) for row in other_rows) for column in numeric_columns)
    if (is_ascending and has_unique_label) or (is_consecutive and has_float_column):
        return True, True
    return False, has_unique_label or is_consecutive
