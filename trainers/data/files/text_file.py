"""Reads text files as UTF-8, or in the encoding that the option `data.encoding` names."""

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, Annotated

from pydantic import AfterValidator

from gosgd.trainers.data.files.data_file import READ_BLOCK_SIZE, DataFile
from gosgd.trainers.data.files.record_limits import MAX_RECORD_SIZE, record_too_large_error
from gosgd.utils.errors import UserError

_ESCAPED_BYTE = re.compile("[\udc80-\udcff]")
"""The characters with which `surrogateescape` replaces invalid bytes."""


def _validate_encoding(name: str) -> str:
    try:
        "a".encode(name)  # unlike `codecs.lookup`, this rejects non-text codecs such as hex
    except LookupError:
        raise UserError(f"got {name!r}, expected an encoding such as cp1252 or shift_jis") from None
    return codecs.lookup(name).name


Encoding = Annotated[str, AfterValidator(_validate_encoding)]
"""A validated text codec name, as given in the `data.encoding` option."""


class TextFile:
    """Reads a text file, with or without a byte order mark. Nothing is guessed, as a wrong guess garbles text silently.

    Args:
        encoding: the value of `data.encoding`; None for UTF-8.

    Attributes:
        head: the start of the text, with replacement characters for invalid bytes.
    """

    def __init__(self, file: DataFile, encoding: str | None) -> None:
        self.path = file.path
        self._file = file
        self._given_encoding = encoding
        self.encoding = encoding or "utf-8"
        self.head = file.head.decode(self.encoding, errors="replace")

    @property
    def begins_with_zeros(self) -> bool:
        """Whether there is a zero in or right after the first line, as in any UTF-16 that is read byte by byte."""
        first_line, _, rest = self.head.rstrip("\0").partition("\n")
        return "\0" in first_line + rest[:1]

    @contextmanager
    def open(self, newline: str | None = None) -> Iterator[IO[str]]:
        """Open the file as text with `surrogateescape`. By default, all line endings are converted to LF."""
        # UTF-16 can pass for valid UTF-8, and any bytes are valid in most other encodings.
        if self.begins_with_zeros and self._given_encoding != "utf-8":
            raise UserError(
                f"{self.path}: got zero bytes, expected {self.encoding} text; set data.encoding to the file's encoding,"
                " such as utf-16 or utf-16-le"
            )
        if self._file.head.startswith(codecs.BOM_UTF8) and not self.encoding.startswith("utf-8"):
            raise UserError(
                f"{self.path}: got the byte order mark of UTF-8, expected {self.encoding}; set data.encoding=utf-8, and"
                " save all files in that encoding"
            )
        try:
            with self._file.open() as file, io.TextIOWrapper(file, self.encoding, "surrogateescape", newline) as text:
                if self.head.startswith("\ufeff"):
                    text.read(1)
                yield text
        except UnicodeError as error:
            raise UserError(f"{self.path}: cannot be read as {self.encoding} ({error}); set data.encoding") from error

    def blocks(self, *, as_bytes: bool = False) -> Iterator[str]:
        """Read the text in blocks, and raise a `UserError` at an invalid byte.

        Args:
            as_bytes: whether each byte of the text's UTF-8 will be a token. Line endings are then preserved, and an
                explicit `data.encoding=utf-8` keeps invalid bytes as surrogates.
        """
        line_number = 1
        alternative = ", or to utf-8 to train on its bytes as they are" if as_bytes else ""
        with self.open(newline="" if as_bytes else None) as file:
            while block := file.read(READ_BLOCK_SIZE):
                if not (as_bytes and self._given_encoding == "utf-8"):
                    self._reject_invalid_bytes(block, line_number, alternative)
                line_number += block.count("\n")
                yield block

    def lines(self) -> Iterator[str]:
        """Read the lines with their line feeds, and raise a `UserError` at an invalid byte or too long a line."""
        with self.open() as file:
            for line_number, line in enumerate(iter(partial(file.readline, MAX_RECORD_SIZE + 1), ""), start=1):
                if len(line) > MAX_RECORD_SIZE and not line.endswith("\n"):
                    raise record_too_large_error(f"{self.path}, line {line_number}")
                self._reject_invalid_bytes(line, line_number)
                yield line.removeprefix("\ufeff")  # concatenated files may contain byte order marks in the middle

    def _reject_invalid_bytes(self, text: str, first_line: int, alternative: str = "") -> None:
        invalid = None if text.isascii() else _ESCAPED_BYTE.search(text)
        if invalid is not None:
            line = first_line + text.count("\n", 0, invalid.start())
            raise UserError(
                f"{self.path}, line {line}: got the byte 0x{ord(invalid[0]) & 0xFF:02x}, which is not valid"
                f" {self.encoding}; set data.encoding to the file's encoding, such as cp1252 or shift_jis{alternative}"
            )
