"""The rows of JSON Lines, JSON, CSV, Parquet and Arrow files, one at a time."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from gosgd.trainers.data.files.csv_layout import layout_by_names
from gosgd.trainers.data.files.csv_rows import StrayQuotes, csv_rows, wrong_width
from gosgd.trainers.data.files.formats import LFS_POINTER, describe_format
from gosgd.trainers.data.files.json_records import json_records
from gosgd.trainers.data.files.read_errors import require_pyarrow
from gosgd.trainers.data.files.record_limits import is_too_deep, too_deep
from gosgd.trainers.data.text.corpus.chats.messages import role_of
from gosgd.trainers.data.text.corpus.columns import MissingColumnError, matching_columns, needed_columns
from gosgd.trainers.data.text.corpus.corpus_file import CorpusFile
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, ReadStats, Row, Unread, has_text
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    import pyarrow as pa

_ROWS_AT_ONCE = 256


def rows(file: CorpusFile, options: ReadOptions, account: ReadStats) -> Iterator[Row]:
    """Read the rows of a file.

    Raises:
        UserError: the file is damaged, or its header lacks the column.
    """
    if describe_format(file.path, file.head) == LFS_POINTER:
        raise UserError(f"{file.path}: got {LFS_POINTER}, expected the data")
    match file.format():
        case "json":
            return _json_rows(file, options, account)
        case "csv":
            return _csv_rows(file, options, account)
    return _columnar_rows(file, options)


def _json_rows(file: CorpusFile, options: ReadOptions, account: ReadStats) -> Iterator[Row]:
    records = json_records(file.text())
    first = list(islice(records, 1))
    if first and options.is_data_set and _lists_of_objects(first[0][1], options):
        first += islice(records, 1)
        if len(first) == 1:  # otherwise each object is a row
            first = [_unwrapped(*first[0], options, account)]
    for place, value in chain(first, records):
        yield from _rows_in(value, place, options)


def _lists_of_objects(value: Any, options: ReadOptions) -> list[str]:
    """Return the keys that may have the rows in a value such as `{"version": 1, "data": [...]}`."""
    if not isinstance(value, dict) or matching_columns(value, options):
        return []
    first_entries = {key: inner[0] for key, inner in value.items() if isinstance(inner, list) and inner}
    return [key for key, entry in first_entries.items() if isinstance(entry, dict) and role_of(entry) is None]


def _unwrapped(place: str, document: dict[str, Any], options: ReadOptions, account: ReadStats) -> tuple[str, Any]:
    """Return the place and the list of the rows in the only object of a file, or else the object itself."""
    lists = _lists_of_objects(document, options)
    fitting = [
        key for key in lists if any(isinstance(row, dict) and matching_columns(row, options) for row in document[key])
    ]
    if len(fitting) > 1:
        raise MissingColumnError(place, options, document, fix="save each list of rows in a file of its own")
    if not fitting:  # the error should name the columns of the rows
        return (place, document[lists[0]]) if len(lists) == 1 else (place, document)
    (key,) = fitting
    for name, value in document.items():
        if name != key and has_text(value):
            account.leave_unused(name, place)
    return f"{place}, {key!r}", document[key]


def _rows_in(value: Any, place: str, options: ReadOptions) -> Iterator[Row]:
    """Return the rows in a JSON value: an object, a text, or an array of them."""
    if isinstance(value, list):
        for number, entry in enumerate(value, start=1):
            yield from _rows_in(entry, f"{place}, entry {number}", options)
    elif isinstance(value, dict):
        yield place, value
    else:
        yield place, {options.column or "text": value}


def _csv_rows(file: CorpusFile, options: ReadOptions, account: ReadStats) -> Iterator[Row]:
    text = file.text()
    layout = layout_by_names(text, lambda names: bool(matching_columns(names, options)))
    header = [] if layout.header is None else layout.header.cells
    found = matching_columns(header, options)
    if layout.header is None or not found:
        raise MissingColumnError(file.path, options, header)
    columns, delimiter, header_line = found[0], layout.delimiter, layout.header.line
    for wanted in columns.names:
        if header.count(wanted) > 1:
            raise UserError(f"{file.path}: got several columns named {wanted!r}, expected one; rename the others")
    named = max(at for at, name in enumerate(header) if name.strip()) + 1
    # A space before a document does no harm, but the model would learn to begin each answer with it.
    skip_spaces = columns.prompt is not None and f"{delimiter} " in next(islice(text.lines(), header_line - 1, None))
    names = _distinct_names(header)
    for line in range(1, header_line):
        account.skip("line above the header", f"{file.path}, line {line}")
    quotes = StrayQuotes(file.path, delimiter, has_spaces=skip_spaces)
    for row in csv_rows(text, delimiter, header_line, strict=True, skip_spaces=skip_spaces):
        if row.cells == header:
            continue
        if len(row.cells) < named or "".join(row.cells[len(header) :]).strip():
            raise wrong_width(
                file.path, row, named, delimiter, "put quotes around cells that contain the delimiter or line breaks"
            )
        quotes.check(row)
        if options.is_partial and len(header) > 1:  # the reader may stop before the end
            _warn_of(quotes, file, account)
        yield f"{file.path}, line {row.line}", dict(zip(names, row.cells, strict=False))
    _warn_of(quotes, file, account)


def _warn_of(quotes: StrayQuotes, file: CorpusFile, account: ReadStats) -> None:
    if (warning := quotes.warning()) is not None:
        account.warn(f"quotes in {file.path}", warning)


def _distinct_names(header: list[str]) -> list[str]:
    """Add the position to an empty or repeated name, so that no column hides another."""
    last = {name: number for number, name in enumerate(header, start=1)}
    names = []
    for number, name in enumerate(header, start=1):
        if not name.strip():
            names.append(f"column {number}")
        else:
            names.append(name if number == last[name] else f"{name} (column {number})")
    return names


def _columnar_rows(file: CorpusFile, options: ReadOptions) -> Iterator[Row]:
    require_pyarrow(file.path)
    from gosgd.trainers.data.files.columnar_file import ColumnarFile  # other corpora start without pyarrow

    table = ColumnarFile(file, is_parquet=file.format() == "parquet")
    unread = unread_values(table.schema)
    batches = table.batches(_ROWS_AT_ONCE, needed_columns(file.path, table.schema.names, options))
    all_values = (values for batch in batches for values in batch.to_pylist())
    for number, values in enumerate(all_values, start=1):
        place = f"{file.path}, row {number}"
        if is_too_deep(values):
            raise too_deep(place)
        yield place, arrow_row(values, unread)


def arrow_row(values: dict[str, Any], unread: dict[str, Unread | None]) -> dict[str, Any]:
    """Return a row of Arrow as it was written. The columns that were not read have their value in `unread`."""
    return unread | {name: _as_written(value) for name, value in values.items()}


def unread_values(schema: pa.Schema) -> dict[str, Unread | None]:
    """Return what the type of each column says about its values."""
    return {column.name: None if str(column.type) == "null" else _unread(column.type) for column in schema}


def _unread(kind: pa.DataType) -> Unread:
    inner = [kind.field(at).type for at in range(kind.num_fields)]
    inner += [getattr(kind, wrapped) for wrapped in ("value_type", "storage_type") if hasattr(kind, wrapped)]
    is_text = Unread.TEXT in map(_unread, inner) if inner else "string" in str(kind) or "binary" in str(kind)
    return Unread.TEXT if is_text else Unread.OTHER


def _as_written(value: Any) -> Any:
    """Arrow gives each object the keys of all others in its column, has maps as pairs, and converts texts to dates."""
    if isinstance(value, datetime.date):
        return value.isoformat().removesuffix("T00:00:00")
    if isinstance(value, list) and value and isinstance(value[0], tuple):
        value = dict(value)
    if isinstance(value, dict):
        return {key: _as_written(inner) for key, inner in value.items() if inner is not None}
    return [_as_written(inner) for inner in value] if isinstance(value, list) else value
