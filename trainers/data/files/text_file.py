"""Reads text files and detects their encoding."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, Annotated, Literal

from pydantic import AfterValidator

from gosgd.trainers.data.files.data_file import READ_BLOCK_SIZE, DataFile
from gosgd.trainers.data.files.record_limits import MAX_RECORD_SIZE, record_too_large_error
from gosgd.utils.errors import UserError

# UTF-32 must be tested first, because its little-endian BOM starts with the UTF-16 BOM.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_ESCAPED_BYTE = re.compile("[\udc80-\udcff]")
"""The characters with which `surrogateescape` replaces invalid bytes."""
_CONTROL_CHARACTER = re.compile("[\x00-\x08\x0e-\x1a]")
_NON_CP1252_PATTERN = re.compile(rb"[\xc2\xc3][\x80-\xbf]|[\xe2\xef][\x80-\xbf]{2}|[\x80-\xff]{4}")
"""Bytes that are unlikely in cp1252 text: common UTF-8 sequences, or four non-ASCII bytes in a row (e.g. Cyrillic)."""
_MIN_INSPECTED_BYTES = 2**27
_MAX_COMPRESSION_RATIO = 20
"""Encoding detection reads at most this multiple of a file's size on disk (but at least `_MIN_INSPECTED_BYTES`).
Without a limit, a small compressed file that expands to gigabytes would take minutes to scan."""

EncodingGuessPolicy = Literal["always", "if western", "never"]


def _validate_encoding(name: str) -> str:
    try:
        "a".encode(name)  # unlike `codecs.lookup`, this rejects non-text codecs such as hex
    except LookupError:
        raise UserError(f"got {name!r}, expected an encoding such as cp1252 or shift_jis") from None
    return codecs.lookup(name).name


Encoding = Annotated[str, AfterValidator(_validate_encoding)]
"""A validated text codec name, as given in the `data.encoding` option."""


def detect_utf16_or_utf32(head: bytes) -> str | None:
    """Detect UTF-16 or UTF-32 from the byte order mark, or UTF-16 from alternating zero bytes; else return None."""
    for bom, encoding in _BYTE_ORDER_MARKS.items():
        if head.startswith(bom):
            return encoding
    for encoding, upper_bytes in (("utf-16-le", head[1::2]), ("utf-16-be", head[::2])):
        if 2 * upper_bytes.count(0) > len(upper_bytes):
            text = head.decode(encoding, errors="replace")
            if not _CONTROL_CHARACTER.search(text):  # binary arrays of small integers also have alternating zeros
                return encoding
    return None


class TextFile:
    """Reads a text file in its detected encoding. Unicode files ignore `user_encoding`, as a folder may mix encodings.

    Args:
        user_encoding: the encoding of files that are not Unicode.
        guess: when to read a non-UTF-8 file as cp1252 if `user_encoding` is None. "if western" requires that its bytes
            look like Western European text.
        is_partial: whether only the start of the file will be read, so that encoding detection can skip the rest.

    Attributes:
        warning: a message for the user if the encoding was guessed, else None.
    """

    def __init__(
        self, file: DataFile, user_encoding: str | None, guess: EncodingGuessPolicy, is_partial: bool = False
    ) -> None:
        self.path = file.path
        self._file = file
        self._is_partial = is_partial
        self.warning: str | None = None
        self.encoding = detect_utf16_or_utf32(file.head) or self._choose_encoding(user_encoding, guess)

    def _choose_encoding(self, user_encoding: str | None, guess: EncodingGuessPolicy) -> str:
        if user_encoding is not None:
            # UTF-16, UTF-32 and ISO 2022 can pass as valid UTF-8, so look for their zero bytes or escape sequences.
            is_not_utf8 = b"\0" in self._file.head or b"\x1b$" in self._file.head
            return user_encoding if is_not_utf8 or not self._decodes_as("utf-8") else "utf-8"
        if guess == "never" or self._decodes_as("utf-8"):
            return "utf-8"
        if guess == "if western" and any(map(_NON_CP1252_PATTERN.search, self._byte_blocks())):
            return "utf-8"
        encoding = "cp1252" if self._decodes_as("cp1252") else "latin-1"  # latin-1 can decode any byte
        self.warning = f"{self.path} is not UTF-8 and was read as {encoding}; set data.encoding if that is wrong"
        return encoding

    def _decodes_as(self, encoding: str) -> bool:
        decoder = codecs.getincrementaldecoder(encoding)()
        try:
            for block in self._byte_blocks():
                decoder.decode(block, final=not block)
        except UnicodeDecodeError:
            return False
        return True

    def _byte_blocks(self) -> Iterator[bytes]:
        """Yield the blocks used for encoding detection, then an empty block if the end of the file was reached."""
        max_expanded_size = 0 if self._is_partial else _MAX_COMPRESSION_RATIO * self.path.stat().st_size
        bytes_to_inspect = max(_MIN_INSPECTED_BYTES, max_expanded_size)
        with self._file.open() as file:
            for _ in range(bytes_to_inspect // READ_BLOCK_SIZE):
                block = file.read(READ_BLOCK_SIZE)
                yield block
                if not block:
                    return

    @contextmanager
    def open(self, newline: str | None = None) -> Iterator[IO[str]]:
        """Open the file as text with `surrogateescape`. By default, all line endings are converted to LF."""
        encoding = "utf-8-sig" if self.encoding == "utf-8" else self.encoding
        try:
            with self._file.open() as file, io.TextIOWrapper(file, encoding, "surrogateescape", newline) as text:
                yield text
        except UnicodeError as error:
            raise UserError(f"{self.path}: cannot be read as {self.encoding} ({error}); set data.encoding") from error

    def blocks(self) -> Iterator[str]:
        """Read the text in blocks, and raise a `UserError` at an invalid byte."""
        line_number = 1
        with self.open() as file:
            while block := file.read(READ_BLOCK_SIZE):
                self._reject_invalid_bytes(block, line_number)
                line_number += block.count("\n")
                yield block

    def verbatim_blocks(self) -> Iterator[str]:
        """Yield text blocks, preserving line endings and keeping invalid bytes as surrogates."""
        with self.open(newline="") as file:
            while block := file.read(READ_BLOCK_SIZE):
                yield block

    def lines(self) -> Iterator[str]:
        """Read the lines with their line feeds, and raise a `UserError` at an invalid byte or too long a line."""
        with self.open() as file:
            for line_number, line in enumerate(iter(partial(file.readline, MAX_RECORD_SIZE + 1), ""), start=1):
                if len(line) > MAX_RECORD_SIZE and not line.endswith("\n"):
                    raise record_too_large_error(f"{self.path}, line {line_number}")
                self._reject_invalid_bytes(line, line_number)
                yield line.removeprefix("\ufeff")  # concatenated files may contain byte order marks in the middle

    def _reject_invalid_bytes(self, text: str, first_line: int) -> None:
        invalid = None if text.isascii() else _ESCAPED_BYTE.search(text)
        if invalid is not None:
            line = first_line + text.count("\n", 0, invalid.start())
            raise UserError(
                f"{self.path}, line {line}: got the byte 0x{ord(invalid[0]) & 0xFF:02x}, which is not valid"
                f" {self.encoding}; set data.encoding to the file's encoding, such as cp1251 or shift_jis"
            )
