"""Streams records from JSON Lines and JSON files, including files that consist of one large array."""

import itertools
import json
import re
from collections.abc import Iterator
from typing import Any

from gosgd.trainers.data.files.data_file import READ_BLOCK_SIZE
from gosgd.trainers.data.files.record_limits import (
    MAX_RECORD_SIZE,
    is_too_deep,
    nesting_too_deep_error,
    record_too_large_error,
)
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.utils.errors import UserError

_WHITESPACE_PATTERN = re.compile(r"[\s\ufeff]*")  # concatenated files may contain byte order marks in the middle
_MAX_TOKEN_LENGTH = 16
"""If parsing ends or fails this close to the buffer's end, a JSON token may be cut off, so more input is read."""
_DECODER = json.JSONDecoder()


def json_records(file: TextFile) -> Iterator[tuple[str, Any]]:
    """Yield (location, value) for each record. Every element of a top-level array counts as a record."""
    reader = _JsonStreamReader(file)
    while reader.peek_character():
        if reader.take("["):
            yield from _array_entries(reader)
        else:
            location = reader.place
            yield location, reader.value(location)


def _array_entries(reader: _JsonStreamReader) -> Iterator[tuple[str, Any]]:
    if reader.take("]"):
        return
    for entry_number in itertools.count(1):
        reader.peek_character()
        location = f"{reader.place}, entry {entry_number}"
        yield location, reader.value(location)
        if reader.take("]"):
            return
        if not reader.take(","):
            raise _invalid_json_error(reader.place, f"no ',' or ']' after entry {entry_number}")


def _invalid_json_error(location: str, cause: str) -> UserError:
    return UserError(
        f"{location}: got invalid JSON ({cause}), expected one object per line, or an array of objects; repair or"
        " remove the invalid record"
    )


class _JsonStreamReader:
    """Incremental JSON parser whose buffer grows until it holds the next complete value."""

    def __init__(self, file: TextFile) -> None:
        self._path = file.path
        self._blocks = file.blocks()
        self._buffer = ""
        self._position = 0
        self._line = 1
        self._column = 1

    @property
    def place(self) -> str:
        return f"{self._path}, line {self._line}"

    def peek_character(self) -> str:
        """Skip whitespace and peek at the next character. Return an empty string at the end of the file."""
        while True:
            whitespace_match = _WHITESPACE_PATTERN.match(self._buffer, self._position)
            assert whitespace_match is not None
            self._move_to(whitespace_match.end())
            if self._position < len(self._buffer) or not self._fill_buffer(READ_BLOCK_SIZE):
                return self._buffer[self._position : self._position + 1]

    def take(self, character: str) -> bool:
        """Consume `character` if it comes next, and return whether it did."""
        if self.peek_character() != character:
            return False
        self._move_to(self._position + 1)
        return True

    def value(self, place: str) -> Any:
        """Parse the JSON value at the current position."""
        at_eof = False
        while (parse_result := self._try_parse_value(place, at_eof)) is None:
            buffered_chars = len(self._buffer) - self._position
            capacity = MAX_RECORD_SIZE + _MAX_TOKEN_LENGTH - buffered_chars
            if capacity <= 0:
                raise record_too_large_error(place)
            # Each attempt parses the value from its start, so double the buffer to keep the total time linear.
            at_eof = not self._fill_buffer(min(buffered_chars + 1, capacity))
        value, end = parse_result
        if end - self._position > MAX_RECORD_SIZE:
            raise record_too_large_error(place)
        if is_too_deep(value):
            raise nesting_too_deep_error(place)
        self._move_to(end)
        return value

    def _try_parse_value(self, location: str, at_eof: bool) -> tuple[Any, int] | None:
        """Return the parsed value and its end offset, or None if more input may be needed."""
        safe_end = len(self._buffer) - _MAX_TOKEN_LENGTH
        try:
            value, end = _DECODER.raw_decode(self._buffer, self._position)
        except RecursionError:
            raise nesting_too_deep_error(location) from None
        except json.JSONDecodeError as error:
            if not at_eof and (error.pos > safe_end or error.msg.startswith("Unterminated string")):
                return None
            first_line = self._line
            self._move_to(error.pos)
            line_note = "" if self._line == first_line else f"line {self._line}, "
            raise _invalid_json_error(
                location, f"{error.msg.removesuffix(' at')} at {line_note}column {self._column}"
            ) from None
        except ValueError:
            raise _invalid_json_error(location, "a number with too many digits") from None
        return (value, end) if at_eof or end <= safe_end else None

    def _fill_buffer(self, min_chars: int) -> bool:
        """Read at least `min_chars` more characters, or up to the end of the file. Return whether anything was read."""
        text_blocks = [self._buffer[self._position :]]
        while min_chars > 0 and (block := next(self._blocks, "")):
            text_blocks.append(block)
            min_chars -= len(block)
        self._buffer = "".join(text_blocks)
        self._position = 0
        return len(text_blocks) > 1

    def _move_to(self, position: int) -> None:
        last_break = self._buffer.rfind("\n", self._position, position)
        if last_break < 0:
            self._column += position - self._position
        else:
            self._line += self._buffer.count("\n", self._position, position)
            self._column = position - last_break
        self._position = position
