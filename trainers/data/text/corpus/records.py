"""The rows of JSON Lines, JSON, CSV, Parquet and Arrow files, one at a time."""

from __future__ import annotations

import csv
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from gosgd.configs.support.errors import UserError, clip, suggestion
from gosgd.trainers.data.files.csv_rows import csv_rows, wrong_width
from gosgd.trainers.data.files.formats import LFS_POINTER, describe_format
from gosgd.trainers.data.files.json_records import json_records
from gosgd.trainers.data.files.read_errors import require_pyarrow
from gosgd.trainers.data.files.record_limits import is_too_deep, too_deep
from gosgd.trainers.data.text.corpus.corpus_file import CorpusFile

Row = tuple[str, dict[str, Any]]
"""The place of a row, such as `a.jsonl, line 3`, and its values by column."""

DEFAULT_COLUMNS = ("text", "messages", "conversations")
TOOLS = "tools"
_SEPARATORS = ",;\t|"
_MOST_TITLE_LINES = 20
_ROWS_AT_ONCE = 256


class MissingColumnError(UserError):
    """A file has no column with the text."""

    def __init__(self, where: object, column: str | None, found: Iterable[str]) -> None:
        names = list(found)
        got = f"the columns {clip(', '.join(map(repr, names)), 200)}" if names else "no columns"
        expected = "'text' or 'messages'" if column is None else repr(column)
        super().__init__(
            f"{where}: got {got}, expected {expected}; set data.column to the one with the text, or data.format=text"
            f" to train on the file as it is{suggestion(column or 'text', names)}"
        )


def matching_columns(names: Iterable[str], column: str | None) -> list[str]:
    """Return the names that can be the column of the text, the best first. Case and outer spaces may differ."""
    names = list(names)
    found = []
    for wanted in DEFAULT_COLUMNS if column is None else (column,):
        exact = [name for name in names if name == wanted]
        found += exact or [name for name in names if name.strip().casefold() == wanted.casefold()]
    return found


def rows(file: CorpusFile, column: str | None) -> Iterator[Row]:
    """Read the rows of a file. They may lack the columns that cannot hold the text.

    Raises:
        UserError: the file is damaged, or its header lacks the column.
    """
    if describe_format(file.path, file.head) == LFS_POINTER:
        raise UserError(f"{file.path}: got {LFS_POINTER}, expected the data")
    match file.format():
        case "json":
            return _json_rows(file, column)
        case "csv":
            return _csv_rows(file, column)
    return _columnar_rows(file, column)


def _json_rows(file: CorpusFile, column: str | None) -> Iterator[Row]:
    for place, value in json_records(file.text()):
        yield from _rows_in(value, place, column)


def _rows_in(value: Any, place: str, column: str | None) -> Iterator[Row]:
    """Return the rows in a JSON value: an object, a text, or an array of them."""
    if isinstance(value, list):
        for number, entry in enumerate(value, start=1):
            yield from _rows_in(entry, f"{place}, entry {number}", column)
    elif isinstance(value, dict):
        yield place, value
    else:
        yield place, {column or "text": value}


def _csv_rows(file: CorpusFile, column: str | None) -> Iterator[Row]:
    text = file.text()
    start = list(itertools.islice(text.lines(), _MOST_TITLE_LINES))
    titles, separator, header = _find_header(file, start, column)
    wanted = matching_columns(header, column)
    if wanted.count(wanted[0]) > 1:
        raise UserError(f"{file.path}: got several columns {wanted[0]!r}, expected one; rename the others")
    named = max(at for at, name in enumerate(header) if name.strip()) + 1
    for row in csv_rows(text, separator, titles + 1, strict=True):
        if row.cells == header:
            continue
        if len(row.cells) < named or "".join(row.cells[len(header) :]).strip():
            raise wrong_width(file.path, row, named, separator, "put quotes around texts with it or with line breaks")
        yield f"{file.path}, line {row.line}", dict(zip(header, row.cells, strict=False))


def _find_header(file: CorpusFile, lines: Sequence[str], column: str | None) -> tuple[int, str, list[str]]:
    """Return the number of lines above the header, the separator and the names. The header has the column."""
    first_names: list[str] = []
    for number, line in enumerate(lines):
        candidates = []
        for separator in _SEPARATORS:
            names = next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])
            candidates.append((separator, names))
        candidates.sort(key=lambda candidate: -len(candidate[1]))
        for separator, names in candidates:
            if matching_columns(names, column):
                if len(names) == 1 and ".tsv" in file.path.suffixes:
                    separator = "\t"
                return number, separator, names
        first_names = first_names or candidates[0][1]
        if _is_table_row(line, lines[number + 1 :], candidates[0][0]):
            break  # further down, `text` would be a value
    raise MissingColumnError(file.path, column, first_names)


def _is_table_row(line: str, following: Sequence[str], separator: str) -> bool:
    """Return whether a line has several filled cells and as many cells as the next line, unlike a title."""
    cells, *others = (next(csv.reader([one], delimiter=separator), []) for one in (line, *following[:1]))
    is_full = len(cells) > 1 and all(cell.strip() for cell in cells[1:])
    return is_full and any(len(other) == len(cells) and "".join(other).strip() for other in others)


def _columnar_rows(file: CorpusFile, column: str | None) -> Iterator[Row]:
    require_pyarrow(file.path)
    from gosgd.trainers.data.files.columnar_file import ColumnarFile  # other corpora start without pyarrow

    table = ColumnarFile(file, is_parquet=file.format() == "parquet")
    batches = table.batches(_ROWS_AT_ONCE, needed_columns(file.path, table.schema.names, column))
    all_values = (values for batch in batches for values in batch.to_pylist())
    for number, values in enumerate(all_values, start=1):
        place = f"{file.path}, row {number}"
        if is_too_deep(values):
            raise too_deep(place)
        yield place, values


def needed_columns(where: object, names: Sequence[str], column: str | None) -> list[str]:
    """Return the columns that have to be read. Others may be large, such as images.

    Raises:
        MissingColumnError: none of them holds the text.
    """
    found = matching_columns(names, column)
    if not found:
        raise MissingColumnError(where, column, names)
    return [name for name in names if name in found or name == TOOLS]
