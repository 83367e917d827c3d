"""Converts dataset rows to text documents and conversations."""

from collections.abc import Iterable, Iterator
from typing import Any

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.text.corpus.chats.chat_rows import row_to_conversation
from gosgd.trainers.data.text.corpus.chats.messages import message_list
from gosgd.trainers.data.text.corpus.columns import (
    AUXILIARY_COLUMNS,
    CHAT_COLUMNS,
    Columns,
    MissingColumnError,
    is_significant_column,
    known_pairs,
    matching_columns,
)
from gosgd.trainers.data.text.corpus.document_types import (
    Conversation,
    Document,
    ReadOptions,
    ReadStats,
    Row,
    Text,
    has_text,
    is_empty,
    without_surrogates,
)
from gosgd.utils.errors import UserError, describe

_MAX_ROWS_WITHOUT_COLUMN = 100


def rows_to_documents(rows: Iterable[Row], where: object, options: ReadOptions, stats: ReadStats) -> Iterator[Document]:
    """Yield a text or conversation per row. The first row with a column like `text` fixes the columns for all rows.

    Raises:
        MissingColumnError: the first rows have no usable column. This is raised before any document is yielded.
        UserError: a value is neither text nor a list of messages.
    """
    reader = None
    seen_columns: dict[str, None] = {}
    skipped_locations: list[str] = []
    text_locations: dict[str, str] = {}
    for location, values in rows:
        if reader is None:
            if not matching_columns(values, options):
                seen_columns |= dict.fromkeys(values)
                text_locations = {name: location for name in values if has_text(values[name])} | text_locations
                skipped_locations.append(location)
                if len(skipped_locations) == _MAX_ROWS_WITHOUT_COLUMN:
                    break
                continue
            reader = _RowReader(list(values), options, stats)
            for earlier_location in skipped_locations:
                reader.skip_without_column(earlier_location)
            for name, earlier_location in text_locations.items():
                stats.record_unused_column(name, earlier_location)
        if (document := reader.read(values, location)) is not None:
            yield document
    if reader is None and skipped_locations:
        raise MissingColumnError(where, options, seen_columns)


class _RowReader:
    """Converts one file's rows to texts or conversations, and records ignored text columns in `stats` for a warning."""

    def __init__(self, names: list[str], options: ReadOptions, stats: ReadStats) -> None:
        self._columns = matching_columns(names, options)[0]
        self._hint_by_column = _advice_on_other_columns(names, options)
        self._options = options
        self._stats = stats
        self._has_chats: bool | None = None
        for name in self._columns.names:
            stats.record_used_column(name)

    def read(self, values: dict[str, Any], place: str) -> Document | None:
        """Convert a row to a text or a conversation, or return None if it has nothing to train on."""
        extras = {name: cell for name, cell in values.items() if name not in self._columns.names and not is_empty(cell)}
        document = self._build_document(values, extras, place)
        for name, value in extras.items():
            if name in self._stats.unused or (document is None and normalize_name(name) in AUXILIARY_COLUMNS):
                continue
            if has_text(value) or (isinstance(document, Conversation) and is_significant_column(name)):
                self._stats.record_unused_column(name, place, self._hint_by_column.get(name))
        return document

    def skip_without_column(self, place: str) -> None:
        self._stats.skip(f"row without the column {self._columns.main!r}", place)

    def _build_document(self, values: dict[str, Any], extra_cells: dict[str, Any], location: str) -> Document | None:
        columns = self._columns
        if columns.main not in values:
            self.skip_without_column(location)
            return None
        value = _decode_if_bytes(values[columns.main], columns.main, location)
        if is_empty(value):
            self._stats.skip("row without text" if columns.prompt is None else "row without an answer", location)
            return None
        if self._has_chats is None:
            self._has_chats = _has_chats(value, columns, location, self._options)
        if not self._has_chats:
            return _text_document(value, columns.main, location)
        prompt = (
            None if columns.prompt is None else _decode_if_bytes(values.get(columns.prompt), columns.prompt, location)
        )
        return row_to_conversation(value, prompt, extra_cells, columns, location, self._stats)


def _advice_on_other_columns(names: list[str], options: ReadOptions) -> dict[str, str]:
    """Map each unused column that could also be trained on to a hint such as `data.column=NAME selects it`."""
    used_columns, *alternatives = matching_columns(names, options)
    advice = {other.main: f"data.column={other.main} selects it" for other in alternatives if other.prompt is None}
    for pair in known_pairs(names) if used_columns.prompt is None else []:
        overrides = f"data.prompt_column={pair.prompt} data.column={pair.main}"
        if pair.main == used_columns.main:
            return dict.fromkeys(pair.names, f"to train with it, set {overrides}") | advice
        if used_columns.pair == ("text",) and options.column is None:
            answers_only_hint = (
                f"all of {used_columns.main!r} counts in the loss; to train only on the answers, set {overrides}"
            )
            return dict.fromkeys(pair.names, answers_only_hint) | advice
    return advice


def _decode_if_bytes(value: Any, column: str, location: str) -> Any:
    try:
        return value.decode() if isinstance(value, bytes) else value
    except UnicodeDecodeError:
        raise UserError(f"{location}: got binary data in {column!r}, expected text; set data.column") from None


def _has_chats(value: Any, columns: Columns, location: str, options: ReadOptions) -> bool:
    """Return whether a file holds chats, judged by its first `value` only, as later texts may just look like chats."""
    name = normalize_name(columns.main)
    if columns.prompt is not None or name in CHAT_COLUMNS or (options.column is None and name != "text"):
        return True
    return isinstance(value, list) or message_list(value, location) is not None


def _text_document(value: Any, column: str, location: str) -> Text:
    if not isinstance(value, str):
        raise UserError(f"{location}: got {describe(value)} in {column!r}, expected text; check data.column")
    return Text([without_surrogates(value)])
