"""The texts and conversations in the rows of a table."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from gosgd.configs.support.errors import UserError, describe
from gosgd.trainers.data.text.corpus.document_types import Account, Conversation, Document, Text
from gosgd.trainers.data.text.corpus.records import DEFAULT_COLUMNS, TOOLS, MissingColumnError, Row, matching_columns

_MOST_ROWS_BEFORE_COLUMN = 100
_ROLES = {"human": "user", "gpt": "assistant"}
"""The names of roles in the format of ShareGPT."""
_SURROGATE = re.compile("[\ud800-\udfff]")


def documents_in(rows: Iterable[Row], where: object, column: str | None, account: Account) -> Iterator[Document]:
    """Return the document of each row of a file or split. The first row that has a fitting column determines it.

    Raises:
        MissingColumnError: the first rows lack the column. No document has been returned in this case.
        UserError: a value is neither text nor a list of messages.
    """
    chosen = None
    names: dict[str, None] = {}
    without_column: list[str] = []
    for place, values in rows:
        if chosen is None:
            chosen = _choose_column(values, where, column, account)
            if chosen is None:
                names |= dict.fromkeys(values)
                without_column.append(place)
                if len(without_column) == _MOST_ROWS_BEFORE_COLUMN:
                    break
                continue
            for earlier in without_column:
                account.skip(f"row without the column {chosen!r}", earlier)
        if chosen not in values:
            account.skip(f"row without the column {chosen!r}", place)
        elif (document := _document(values, chosen, place)) is None:
            account.skip("row without text", place)
        else:
            yield document
    if chosen is None and without_column:
        raise MissingColumnError(where, column, names)


def _choose_column(values: dict[str, Any], where: object, column: str | None, account: Account) -> str | None:
    found = matching_columns(values, column)
    if not found:
        return None
    if len(found) > 1:
        account.warn(
            "columns", f"{where} has the columns {found[0]!r} and {found[1]!r}; data.column selects the latter"
        )
    if found[0] not in account.columns:
        account.columns.append(found[0])
    return found[0]


def _document(values: dict[str, Any], column: str, place: str) -> Document | None:
    """Return the document of a row, or None if it is empty."""
    value = values[column]
    if isinstance(value, bytes):
        try:
            value = value.decode()
        except UnicodeDecodeError:
            raise UserError(f"{place}: got binary data in {column!r}, expected text; set data.column") from None
    if value is None or value == [] or (isinstance(value, str) and not value.strip()):
        return None
    if isinstance(value, str) and column.strip().casefold() not in DEFAULT_COLUMNS[1:]:
        return Text([_without_surrogates(value)])
    value = _parsed(value)
    if not isinstance(value, list):
        expected = "a list of messages" if isinstance(value, str) else "text or a list of messages"
        raise UserError(f"{place}: got {describe(value)} in {column!r}, expected {expected}; check data.column")
    messages = [_message(_parsed(entry), place) for entry in value]
    tools = _parsed(values.get(TOOLS))
    return Conversation(messages, tools if isinstance(tools, list) and tools else None, place)


def _parsed(value: Any) -> Any:
    """Return the value of a text that is JSON, which is how CSV and some Parquet files store nested values."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except ValueError:
        return value


def _message(entry: Any, place: str) -> dict[str, Any]:
    if isinstance(entry, dict) and "from" in entry and "value" in entry:
        entry = {"role": _ROLES.get(entry["from"], entry["from"]), "content": entry["value"]}
    if not isinstance(entry, dict) or not isinstance(entry.get("role"), str):
        raise UserError(f"{place}: got {describe(entry)} as a message, expected an object with `role` and `content`")
    # Parquet gives every message the keys of all others, and templates ask whether a key is present.
    message = {name: value for name, value in entry.items() if value is not None}
    content = message.get("content", "" if "tool_calls" in message else None)
    if isinstance(content, list) and all(isinstance(part, dict) and part.get("type") == "text" for part in content):
        content = "".join(part.get("text") or "" for part in content)
    if not isinstance(content, str):
        raise UserError(f"{place}: got {describe(content)} as the `content` of a message, expected text")
    role = message["role"].strip().lower()
    return message | {"role": _ROLES.get(role, role), "content": _without_surrogates(content)}


def _without_surrogates(text: str) -> str:
    """Replace halves of characters, which JSON contains if a text was cut inside an emoji. UTF-8 cannot hold them."""
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)
