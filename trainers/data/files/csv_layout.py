"""Finds the delimiter, the header and the first row of data of a CSV file, for corpora and for tables.

The header of a corpus is known by the names of its columns. Those of a table may have any name, so its cells decide.
"""

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import NamedTuple

from gosgd.trainers.data.files.column_names import TARGET_NAMES, normalize_name
from gosgd.trainers.data.files.csv_rows import Cells, CsvRow
from gosgd.trainers.data.files.numbers import is_missing, is_number, is_whole
from gosgd.trainers.data.files.text_file import TextFile

# The comma comes last because it loses a tie: the cells of `0,5;a` are 0,5 and a, not 0 and 5;a.
_DELIMITERS = (";", "\t", "|", ",")
# Fewer rows than this say nothing about what is usual in a column.
_ROWS_TO_COMPARE = 5
_LONGEST_TITLE = 20
"""Rows that may be above the data of a table without numbers."""


@dataclass
class Layout:
    """The parts of the first rows of a CSV file.

    Attributes:
        body: the first rows of data. It is empty if the names of the columns have determined the layout.
        doubtful: whether the first row could be a header as well as data.
    """

    delimiter: str
    header: CsvRow | None
    body: list[CsvRow]
    doubtful: bool = False


class _Score(NamedTuple):
    """Counts of the rows that have the usual width and a number, of their cells, and of their numbers."""

    rows: int
    cells: int
    numbers: int


def layout_by_names(file: TextFile, is_header: Callable[[Cells], bool]) -> Layout:
    """Find the line that `is_header` accepts. If there is none, the first line is the header."""
    lines = list(islice(file.lines(), _LONGEST_TITLE))
    first = Layout(",", None, [])
    for number, line in enumerate(lines, start=1):
        splits = {delimiter: _split(line, delimiter) for delimiter in _DELIMITERS}
        widest_first = sorted(splits, key=lambda delimiter: (-len(splits[delimiter]), delimiter != ","))
        for delimiter in widest_first:
            names = splits[delimiter]
            if is_header(names):
                has_tabs = len(names) == 1 and ".tsv" in file.path.suffixes
                return Layout("\t" if has_tabs else delimiter, CsvRow(number, names), [])
        widest = widest_first[0]
        if first.header is None and splits[widest]:
            first = Layout(widest, CsvRow(number, splits[widest]), [])
        if number < len(lines) and _is_table_row(splits[widest], _split(lines[number], widest)):
            break  # further down, a name such as `text` would be a value
    return first


def _split(line: str, delimiter: str) -> Cells:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])


def _is_table_row(cells: Cells, following: Cells) -> bool:
    """Return whether a row has several filled cells and as many cells as the next one, unlike a title."""
    is_full = len(cells) > 1 and all(cell.strip() for cell in cells[1:])
    return is_full and len(following) == len(cells) and bool("".join(following).strip())


def find_delimiter(records_with: Callable[[str], Sequence[CsvRow]]) -> str:
    """Return the delimiter that separates the most numbers, given a function that splits the first rows by one."""
    scores = {delimiter: _score(records_with(delimiter)) for delimiter in _DELIMITERS}
    best = max(scores, key=lambda delimiter: (scores[delimiter].rows, scores[delimiter].numbers))
    if scores[best].rows:
        return best
    with_spaces = _score(records_with(" "))
    if with_spaces.rows and 2 * with_spaces.numbers >= with_spaces.cells:
        return " "
    # A table of categories has no numbers. Its cells may contain spaces, also before a number.
    best = max(_DELIMITERS, key=lambda delimiter: _rows_of_one_width(records_with(delimiter)))
    if 2 * _rows_of_one_width(records_with(best)) > len(records_with(best)):
        return best
    return " " if with_spaces.rows else ","


def _rows_of_one_width(records: Sequence[CsvRow]) -> int:
    """Return the number of rows that have the usual width, among those with several cells."""
    return max(Counter(len(record.cells) for record in records if len(record.cells) > 1).values(), default=0)


def _score(records: Sequence[CsvRow]) -> _Score:
    rows = [record.cells for record in records if len(record.cells) > 1 and _numbers(record)]
    if not rows:
        return _Score(0, 0, 0)
    width, count = Counter(map(len, rows)).most_common(1)[0]
    return _Score(count, count * width, sum(is_number(cell) for row in rows if len(row) == width for cell in row))


def layout_by_cells(
    records: list[CsvRow],
    delimiter: str,
    header: bool | None,
    has_title: bool,
    target: str | int,
    expected: Sequence[str],
) -> Layout:
    """Divide the first rows of a file, which must not be empty; rows that belong to no part are titles or units.

    Args:
        header: whether the table has a header; None if unknown.
        has_title: whether rows above the table are possible.
        expected: the names that the columns are likely to have.
    """
    start = _first_with_numbers(records)
    header_at = _row_of_names(records, start, target) if has_title else None
    if header_at is not None:
        records = records[header_at:]
    elif has_title:
        # A damaged row of data must cause an error, so only rows without numbers are skipped.
        records = records[next((at for at in range(start) if _numbers(records[at])), start) :]
    first, *others = records
    doubtful = False
    if header is None:
        header, doubtful = _is_header(first.cells, _cells(others), target, expected)
    if not header:
        return Layout(delimiter, None, records, doubtful)
    while len(others) > 1 and _holds_units(others[0], others[1:]):
        others = others[1:]
    return Layout(delimiter, first, others, doubtful)


def _cells(records: Sequence[CsvRow]) -> list[Cells]:
    return [record.cells for record in records]


def _recurs(row: Cells, others: Sequence[Cells]) -> bool:
    """Return whether most cells of a row recur in their columns, as categories do. A repeated header does not count."""
    different = [other for other in others if other != row and len(other) == len(row)]
    recurring = sum(bool(cell) and any(other[at] == cell for other in different) for at, cell in enumerate(row))
    return 2 * recurring > len(row)


def _numbers(record: CsvRow) -> int:
    return sum(map(is_number, record.cells))


def _first_with_numbers(records: Sequence[CsvRow]) -> int:
    """Return the position of the first row that has the usual width, and more than half of the usual numbers."""
    shapes = [(len(record.cells), _numbers(record)) for record in records]
    usual = Counter(shape for shape in shapes if shape[1]).most_common(1)
    if not usual:  # a table of categories
        rows = _cells(records)
        return next((at for at, row in enumerate(rows[:_LONGEST_TITLE]) if _recurs(row, rows[at + 1 :])), 0)
    (usual_width, usual_numbers), _ = usual[0]
    return next(at for at, (width, count) in enumerate(shapes) if width == usual_width and 2 * count > usual_numbers)


def _row_of_names(records: Sequence[CsvRow], start: int, target: str | int) -> int | None:
    """Return the position of the row without numbers above `start` that is most likely the header."""
    width = len(records[start].cells)
    filled = sum(map(bool, records[start].cells))
    ranks = {}
    for at, record in enumerate(records[:start]):
        names = set(record.cells) - {""}
        fits = len(record.cells) == width and 2 * len(names) >= filled
        # A header of the wrong width must cause an error, and must not be skipped as a title.
        adjacent = at == start - 1 and len(names) > 1 and record.line == records[start].line - 1
        if (fits or adjacent) and not _numbers(record):
            ranks[at] = (target in names, fits, len(names))
    return max(ranks, key=ranks.__getitem__, default=None)


def _holds_units(record: CsvRow, below: Sequence[CsvRow]) -> bool:
    """Return whether a row below the header has no number, and no class or other cell that recurs in its column."""
    if _numbers(record) or not _numbers(below[-1]):
        return False
    above_numbers = [cell for cell, other in zip(record.cells, below[-1].cells, strict=False) if is_number(other)]
    if all(map(is_missing, above_numbers)) and "-" not in above_numbers:  # a dash also means "no unit"
        return False
    return not any(
        cell and cell == other for row in below for cell, other in zip(record.cells, row.cells, strict=False)
    )


def _is_header(first: Cells, others: list[Cells], target: str | int, expected: Sequence[str]) -> tuple[bool, bool]:
    """Return whether the first row is a header, and whether that is doubtful. Columns may be named by numbers."""
    if not any(map(is_number, first)):
        return not _recurs(first, others), False
    others = [row for row in others if len(row) == len(first)]
    if isinstance(target, str):
        return normalize_name(target) in map(normalize_name, first), False
    while len(first) > 1 and not first[-1] and not any(row[len(first) - 1] for row in others):
        first = first[:-1]
    if not others or not -len(first) <= target < len(first):
        return False, False
    label = first[target]
    labels = Counter(row[target % len(first)] for row in others)
    is_text = bool(label) and not is_number(label)
    if is_text and label in labels:
        return False, False
    if is_text and (all(map(is_number, labels)) or normalize_name(label) in TARGET_NAMES):
        return True, False
    if sorted(first) == sorted(expected) or first == ["", *map(str, range(len(first) - 1))]:
        return True, False
    if len(others) < _ROWS_TO_COMPARE:
        return False, False
    odd_label = bool(label) and label not in labels and min(labels.values()) > 1
    return _are_numbered_names(first, others, odd_label)


def _are_numbered_names(first: Cells, others: list[Cells], odd_label: bool) -> tuple[bool, bool]:
    """Decide on a row such as `0,1,2` or `2019,2020,kind`; see `_is_header` for the result.

    Args:
        odd_label: whether only this row has a class that occurs once.
    """
    columns = [column for column, cell in enumerate(first) if is_number(cell)]
    whole = [int(first[column]) for column in columns if is_whole(first[column])]
    steps = {second - first for first, second in pairwise(whole)}
    ascending = len(whole) == len(columns) > 1 and min(steps) > 0
    counting = ascending and steps == {1}
    above_fractions = any(not any(is_whole(row[column]) for row in others) for column in columns)
    if (ascending and odd_label) or (counting and above_fractions):
        return True, True
    return False, odd_label or counting
