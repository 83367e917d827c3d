"""Streams rows from JSON Lines, JSON, CSV, Parquet and Arrow files."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from gosgd.trainers.data.files.csv_layout import layout_by_names
from gosgd.trainers.data.files.csv_rows import StrayQuoteDetector, csv_rows, row_width_error
from gosgd.trainers.data.files.formats import LFS_POINTER, describe_format
from gosgd.trainers.data.files.json_records import json_records
from gosgd.trainers.data.files.read_errors import require_pyarrow
from gosgd.trainers.data.files.record_limits import is_too_deep, nesting_too_deep_error
from gosgd.trainers.data.text.corpus.chats.messages import get_role
from gosgd.trainers.data.text.corpus.columns import MissingColumnError, matching_columns, needed_columns
from gosgd.trainers.data.text.corpus.corpus_file import CorpusFile
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, ReadStats, Row, UnreadValue, has_text
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    import pyarrow as pa

_ROWS_PER_BATCH = 256


def read_rows(file: CorpusFile, options: ReadOptions, stats: ReadStats) -> Iterator[Row]:
    """Stream the rows of a file. Raise a `UserError` if it is corrupt or has no usable column."""
    if describe_format(file.path, file.head) == LFS_POINTER:
        raise UserError(f"{file.path}: got {LFS_POINTER}, expected the data")
    match file.format():
        case "json":
            return _json_rows(file, options, stats)
        case "csv":
            return _csv_rows(file, options, stats)
    return _columnar_rows(file, options)


def _json_rows(file: CorpusFile, options: ReadOptions, stats: ReadStats) -> Iterator[Row]:
    records = json_records(file.text)
    first_records = list(islice(records, 1))
    if first_records and options.is_data_set and _row_list_keys(first_records[0][1], options):
        first_records += islice(records, 1)
        if len(first_records) == 1:  # the whole file is one object such as {"data": [...]}, so extract its rows
            first_records = [_unwrap_rows(*first_records[0], options, stats)]
    for location, value in chain(first_records, records):
        yield from _flatten_json_rows(value, location, options)


def _row_list_keys(value: Any, options: ReadOptions) -> list[str]:
    """Return the keys that may hold the list of rows in a wrapper object such as `{"version": 1, "data": [...]}`."""
    if not isinstance(value, dict) or matching_columns(value, options):
        return []
    first_entries = {key: item[0] for key, item in value.items() if isinstance(item, list) and item}
    return [key for key, entry in first_entries.items() if isinstance(entry, dict) and get_role(entry) is None]


def _unwrap_rows(location: str, document: dict[str, Any], options: ReadOptions, stats: ReadStats) -> tuple[str, Any]:
    """Return (location for errors, rows) from an object like `{"data": [...]}`, or the object if it has no rows."""
    list_keys = _row_list_keys(document, options)
    matching_keys = [
        key
        for key in list_keys
        if any(isinstance(row, dict) and matching_columns(row, options) for row in document[key])
    ]
    if len(matching_keys) > 1:
        raise MissingColumnError(location, options, document, fix="save each list of rows in a file of its own")
    if not matching_keys:  # no list has a text column; pass the rows on, so that the error names their keys
        return (location, document[list_keys[0]]) if len(list_keys) == 1 else (location, document)
    (key,) = matching_keys
    for name, value in document.items():
        if name != key and has_text(value):
            stats.record_unused_column(name, location)
    return f"{location}, {key!r}", document[key]


def _flatten_json_rows(value: Any, location: str, options: ReadOptions) -> Iterator[Row]:
    """Yield the dataset rows in a JSON value. Arrays are flattened, and a bare string becomes a one-column row."""
    if isinstance(value, list):
        for entry_number, entry in enumerate(value, start=1):
            yield from _flatten_json_rows(entry, f"{location}, entry {entry_number}", options)
    elif isinstance(value, dict):
        yield location, value
    else:
        yield location, {options.column or "text": value}


def _csv_rows(file: CorpusFile, options: ReadOptions, stats: ReadStats) -> Iterator[Row]:
    text = file.text
    layout = layout_by_names(text, lambda names: bool(matching_columns(names, options)))
    header = [] if layout.header is None else layout.header.cells
    candidates = matching_columns(header, options)
    if layout.header is None or not candidates:
        raise MissingColumnError(file.path, options, header)
    columns, delimiter, header_line = candidates[0], layout.delimiter, layout.header.line
    for column_name in columns.names:
        if header.count(column_name) > 1:
            raise UserError(f"{file.path}: got several columns named {column_name!r}, expected one; rename the others")
    num_named_columns = max(index for index, name in enumerate(header) if name.strip()) + 1
    # Strip the space after delimiters in prompt/answer data, or the model would learn to start answers with a space.
    skip_spaces = columns.prompt is not None and f"{delimiter} " in next(islice(text.lines(), header_line - 1, None))
    names = _distinct_names(header)
    for line in range(1, header_line):
        stats.skip("line above the header", f"{file.path}, line {line}")
    quote_detector = StrayQuoteDetector(file.path, delimiter, has_spaces=skip_spaces)
    for row in csv_rows(text, delimiter, header_line, strict=True, skip_spaces=skip_spaces):
        if row.cells == header:
            continue
        if len(row.cells) < num_named_columns or "".join(row.cells[len(header) :]).strip():
            raise row_width_error(
                file.path,
                row,
                num_named_columns,
                delimiter,
                "put quotes around cells that contain the delimiter or line breaks",
            )
        quote_detector.check(row)
        if options.is_partial and len(header) > 1:  # warn now, as the caller may not read to the end of the file
            _warn_about_stray_quotes(quote_detector, file, stats)
        yield f"{file.path}, line {row.line}", dict(zip(names, row.cells, strict=False))
    _warn_about_stray_quotes(quote_detector, file, stats)


def _warn_about_stray_quotes(quote_detector: StrayQuoteDetector, file: CorpusFile, stats: ReadStats) -> None:
    if (warning := quote_detector.warning()) is not None:
        stats.warn(f"quotes in {file.path}", warning)


def _distinct_names(header: list[str]) -> list[str]:
    """Make empty or duplicate column names unique by adding the column number."""
    last_position = {name: column_number for column_number, name in enumerate(header, start=1)}
    names = []
    for column_number, name in enumerate(header, start=1):
        if not name.strip():
            names.append(f"column {column_number}")
        else:
            names.append(name if column_number == last_position[name] else f"{name} (column {column_number})")
    return names


def _columnar_rows(file: CorpusFile, options: ReadOptions) -> Iterator[Row]:
    require_pyarrow(file.path)
    from gosgd.trainers.data.files.columnar_file import ColumnarFile  # lazy, so other corpora need no pyarrow

    table = ColumnarFile(file, is_parquet=file.format() == "parquet")
    placeholders = column_placeholders(table.schema)
    batches = table.batches(_ROWS_PER_BATCH, needed_columns(file.path, table.schema.names, options))
    all_values = (values for batch in batches for values in batch.to_pylist())
    for row_number, values in enumerate(all_values, start=1):
        location = f"{file.path}, row {row_number}"
        if is_too_deep(values):
            raise nesting_too_deep_error(location)
        yield location, arrow_row(values, placeholders)


def arrow_row(values: dict[str, Any], unread: dict[str, UnreadValue | None]) -> dict[str, Any]:
    """Convert an Arrow row to JSON types. Columns that were not loaded get their placeholder value from `unread`."""
    return unread | {name: _arrow_to_json_value(value) for name, value in values.items()}


def column_placeholders(schema: pa.Schema) -> dict[str, UnreadValue | None]:
    """Mark each column as text or non-text by its type, to warn about ignored text columns without loading them."""
    return {
        column.name: None if str(column.type) == "null" else _placeholder_for_type(column.type) for column in schema
    }


def _placeholder_for_type(arrow_type: pa.DataType) -> UnreadValue:
    children = [arrow_type.field(index).type for index in range(arrow_type.num_fields)]
    children += [getattr(arrow_type, attr) for attr in ("value_type", "storage_type") if hasattr(arrow_type, attr)]
    is_text = (
        UnreadValue.TEXT in map(_placeholder_for_type, children)
        if children
        else "string" in str(arrow_type) or "binary" in str(arrow_type)
    )
    return UnreadValue.TEXT if is_text else UnreadValue.OTHER


def _arrow_to_json_value(value: Any) -> Any:
    """Undo Arrow's conversions: drop null struct fields, and turn maps back into dicts and dates into strings."""
    if isinstance(value, datetime.date):
        return value.isoformat().removesuffix("T00:00:00")
    if isinstance(value, list) and value and isinstance(value[0], tuple):
        value = dict(value)
    if isinstance(value, dict):
        return {key: _arrow_to_json_value(item) for key, item in value.items() if item is not None}
    return [_arrow_to_json_value(item) for item in value] if isinstance(value, list) else value
