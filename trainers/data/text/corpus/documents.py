"""The texts and conversations in the rows of a table."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.text.corpus.chats.chat_rows import conversation_in
from gosgd.trainers.data.text.corpus.chats.messages import message_list
from gosgd.trainers.data.text.corpus.columns import (
    CHAT_COLUMNS,
    COMPANIONS,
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

_MOST_ROWS_BEFORE_COLUMN = 100


def documents_in(rows: Iterable[Row], where: object, options: ReadOptions, account: ReadStats) -> Iterator[Document]:
    """Return the document of each row of a file or split. The first row that has fitting columns determines them.

    Raises:
        MissingColumnError: the first rows lack the column. No document has been returned in this case.
        UserError: a value is neither text nor a list of messages.
    """
    reader = None
    names: dict[str, None] = {}
    without_column: list[str] = []
    first_with_text: dict[str, str] = {}
    for place, values in rows:
        if reader is None:
            if not matching_columns(values, options):
                names |= dict.fromkeys(values)
                first_with_text = {name: place for name in values if has_text(values[name])} | first_with_text
                without_column.append(place)
                if len(without_column) == _MOST_ROWS_BEFORE_COLUMN:
                    break
                continue
            reader = _RowReader(list(values), options, account)
            for earlier in without_column:
                reader.skip_without_column(earlier)
            for name, earlier in first_with_text.items():
                account.leave_unused(name, earlier)
        if (document := reader.read(values, place)) is not None:
            yield document
    if reader is None and without_column:
        raise MissingColumnError(where, options, names)


class _RowReader:
    """Reads the rows of one file, and notes in the account each column with text that it does not use."""

    def __init__(self, names: list[str], options: ReadOptions, account: ReadStats) -> None:
        self._columns = matching_columns(names, options)[0]
        self._advice = _advice_on_other_columns(names, options)
        self._options = options
        self._account = account
        self._has_chats: bool | None = None
        for name in self._columns.names:
            account.use_column(name)

    def read(self, values: dict[str, Any], place: str) -> Document | None:
        """Return the document of a row, or None if the row is skipped."""
        others = {name: one for name, one in values.items() if name not in self._columns.names and not is_empty(one)}
        document = self._document(values, others, place)
        for name, value in others.items():
            if name in self._account.unused or (document is None and normalize_name(name) in COMPANIONS):
                continue
            if has_text(value) or (isinstance(document, Conversation) and is_significant_column(name)):
                self._account.leave_unused(name, place, self._advice.get(name))
        return document

    def skip_without_column(self, place: str) -> None:
        self._account.skip(f"row without the column {self._columns.main!r}", place)

    def _document(self, values: dict[str, Any], others: dict[str, Any], place: str) -> Document | None:
        columns = self._columns
        if columns.main not in values:
            self.skip_without_column(place)
            return None
        value = _decoded(values[columns.main], columns.main, place)
        if is_empty(value):
            self._account.skip("row without text" if columns.prompt is None else "row without an answer", place)
            return None
        if self._has_chats is None:
            self._has_chats = _has_chats(value, columns, place, self._options)
        if not self._has_chats:
            return _text(value, columns.main, place)
        prompt = None if columns.prompt is None else _decoded(values.get(columns.prompt), columns.prompt, place)
        return conversation_in(value, prompt, others, columns, place, self._account)


def _advice_on_other_columns(names: list[str], options: ReadOptions) -> dict[str, str]:
    """Return the keys that would select each column that could be trained instead."""
    chosen, *others = matching_columns(names, options)
    advice = {other.main: f"data.column={other.main} selects it" for other in others if other.prompt is None}
    for pair in known_pairs(names) if chosen.prompt is None else []:
        keys = f"data.prompt_column={pair.prompt} data.column={pair.main}"
        if pair.main == chosen.main:
            return dict.fromkeys(pair.names, f"to train with it, set {keys}") | advice
        if chosen.pair == ("text",) and options.column is None:
            only_answers = f"all of {chosen.main!r} counts in the loss; to train only on the answers, set {keys}"
            return dict.fromkeys(pair.names, only_answers) | advice
    return advice


def _decoded(value: Any, column: str, place: str) -> Any:
    try:
        return value.decode() if isinstance(value, bytes) else value
    except UnicodeDecodeError:
        raise UserError(f"{place}: got binary data in {column!r}, expected text; set data.column") from None


def _has_chats(value: Any, columns: Columns, place: str, options: ReadOptions) -> bool:
    """Decide by a file's first value, because a corpus of source code may have a conversation among its documents."""
    name = normalize_name(columns.main)
    if columns.prompt is not None or name in CHAT_COLUMNS or (options.column is None and name != "text"):
        return True
    return isinstance(value, list) or message_list(value, place) is not None


def _text(value: Any, column: str, place: str) -> Text:
    if not isinstance(value, str):
        raise UserError(f"{place}: got {describe(value)} in {column!r}, expected text; check data.column")
    return Text([without_surrogates(value)])
