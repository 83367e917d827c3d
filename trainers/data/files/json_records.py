"""The records of JSON Lines and JSON files, one at a time, also if a single array holds all of them."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterator
from typing import Any

from gosgd.trainers.data.files.data_file import BLOCK
from gosgd.trainers.data.files.record_limits import LARGEST_RECORD, is_too_deep, too_deep, too_large
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.utils.errors import UserError

_SPACE = re.compile(r"[\s\ufeff]*")  # files that were concatenated have byte order marks inside
_LONGEST_TOKEN = 16
"""So close to the end of the buffer, a number, a constant or an escape sequence may be incomplete."""
_DECODER = json.JSONDecoder()


def json_records(file: TextFile) -> Iterator[tuple[str, Any]]:
    """Read the values of a file with their places. Each entry of an array at the top is a record.

    Raises:
        UserError: the JSON is invalid, or a record is too large or nested too deeply.
    """
    reader = _Reader(file)
    while reader.next_character():
        if reader.take("["):
            yield from _entries(reader)
        else:
            place = reader.place
            yield place, reader.value(place)


def _entries(reader: _Reader) -> Iterator[tuple[str, Any]]:
    if reader.take("]"):
        return
    for number in itertools.count(1):
        reader.next_character()
        place = f"{reader.place}, entry {number}"
        yield place, reader.value(place)
        if reader.take("]"):
            return
        if not reader.take(","):
            raise _invalid(reader.place, f"no ',' or ']' after entry {number}")


def _invalid(place: str, cause: str) -> UserError:
    return UserError(
        f"{place}: got invalid JSON ({cause}), expected one object per line, or an array of objects; repair or remove"
        " the invalid record"
    )


class _Reader:
    """A position in a file, with a buffer that grows until it holds the next value."""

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

    def next_character(self) -> str:
        """Move to the next character that is no space, and return it. At the end of the file it is empty."""
        while True:
            space = _SPACE.match(self._buffer, self._position)
            assert space is not None
            self._move_to(space.end())
            if self._position < len(self._buffer) or not self._read(BLOCK):
                return self._buffer[self._position : self._position + 1]

    def take(self, character: str) -> bool:
        """Move past a character if it is the next one."""
        if self.next_character() != character:
            return False
        self._move_to(self._position + 1)
        return True

    def value(self, place: str) -> Any:
        """Read the value that begins at the position."""
        is_last = False
        while (decoded := self._decode(place, is_last)) is None:
            held = len(self._buffer) - self._position
            missing = LARGEST_RECORD + _LONGEST_TOKEN - held
            if missing <= 0:
                raise too_large(place)
            is_last = not self._read(min(held + 1, missing))  # doubling keeps the time linear
        value, end = decoded
        if end - self._position > LARGEST_RECORD:
            raise too_large(place)
        if is_too_deep(value):
            raise too_deep(place)
        self._move_to(end)
        return value

    def _decode(self, place: str, is_last: bool) -> tuple[Any, int] | None:
        """Return the value and its end, or None if the buffer may hold only a part of it."""
        complete = len(self._buffer) - _LONGEST_TOKEN
        try:
            value, end = _DECODER.raw_decode(self._buffer, self._position)
        except RecursionError:
            raise too_deep(place) from None
        except json.JSONDecodeError as error:
            if not is_last and (error.pos > complete or error.msg.startswith("Unterminated string")):
                return None
            first_line = self._line
            self._move_to(error.pos)
            line = "" if self._line == first_line else f"line {self._line}, "
            raise _invalid(place, f"{error.msg.removesuffix(' at')} at {line}column {self._column}") from None
        except ValueError:
            raise _invalid(place, "a number with too many digits") from None
        return (value, end) if is_last or end <= complete else None

    def _read(self, least: int) -> bool:
        """Add at least so many characters to the buffer if the file has them. Return whether it had any."""
        parts = [self._buffer[self._position :]]
        while least > 0 and (block := next(self._blocks, "")):
            parts.append(block)
            least -= len(block)
        self._buffer = "".join(parts)
        self._position = 0
        return len(parts) > 1

    def _move_to(self, position: int) -> None:
        last_break = self._buffer.rfind("\n", self._position, position)
        if last_break < 0:
            self._column += position - self._position
        else:
            self._line += self._buffer.count("\n", self._position, position)
            self._column = position - last_break
        self._position = position
