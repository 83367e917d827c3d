"""The text of a file, and the detection of its encoding."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, Annotated, Literal

from pydantic import AfterValidator

from gosgd.trainers.data.files.data_file import BLOCK, DataFile
from gosgd.trainers.data.files.record_limits import LARGEST_RECORD, too_large
from gosgd.utils.errors import UserError

# The mark of UTF-32 begins with that of UTF-16.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_UNDECODED = re.compile("[\udc80-\udcff]")
"""The characters with which `surrogateescape` replaces invalid bytes."""
_CONTROL = re.compile("[\x00-\x08\x0e-\x1a]")
_NOT_WESTERN = re.compile(rb"[\xc2\xc3][\x80-\xbf]|[\xe2\xef][\x80-\xbf]{2}|[\x80-\xff]{4}")
"""Letters and punctuation in UTF-8, or a word of another alphabet."""
_LEAST_INSPECTED = 2**27
_MOST_EXPANSION = 20
"""The encoding follows from at most so many times the size of a compressed file, or else from `_LEAST_INSPECTED` bytes.

Text is rarely compressed more. A small file that expands to gigabytes would delay its refusal by minutes.
"""

Guess = Literal["always", "if western", "never"]


def _known_encoding(name: str) -> str:
    try:
        "a".encode(name)  # unlike the lookup, this refuses codecs such as hex
    except LookupError:
        raise UserError(f"got {name!r}, expected an encoding such as cp1252 or shift_jis") from None
    return codecs.lookup(name).name


Encoding = Annotated[str, AfterValidator(_known_encoding)]
"""The type of `data.encoding`."""


def wide_encoding(head: bytes) -> str | None:
    """Return UTF-16 or UTF-32 if a file has their byte order mark, or UTF-16 if every second byte is zero."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if head.startswith(mark):
            return encoding
    for encoding, upper_bytes in (("utf-16-le", head[1::2]), ("utf-16-be", head[::2])):
        if 2 * upper_bytes.count(0) > len(upper_bytes):
            text = head.decode(encoding, errors="replace")
            if not _CONTROL.search(text):  # arrays of small numbers have the same zeros
                return encoding
    return None


class TextFile:
    """The text of a file. Unicode is recognized, because a folder may hold it beside files of the given encoding.

    Args:
        given: the encoding of files that are not Unicode.
        guess: when such a file is read as cp1252 if no encoding is given. Otherwise it is read as invalid UTF-8.
        is_partial: whether only the beginning will be read, so that the rest need not decide on the encoding.

    Attributes:
        warning: says that the encoding was guessed.
    """

    def __init__(self, file: DataFile, given: str | None, guess: Guess, is_partial: bool = False) -> None:
        self.path = file.path
        self._file = file
        self._is_partial = is_partial
        self.warning: str | None = None
        self.encoding = wide_encoding(file.head) or self._narrow_encoding(given, guess)

    def _narrow_encoding(self, given: str | None, guess: Guess) -> str:
        if given is not None:
            # UTF-16, UTF-32 and ISO 2022 can be valid UTF-8. They have zeros or escape sequences.
            is_other = b"\0" in self._file.head or b"\x1b$" in self._file.head
            return given if is_other or not self._is_valid("utf-8") else "utf-8"
        if guess == "never" or self._is_valid("utf-8"):
            return "utf-8"
        if guess == "if western" and any(map(_NOT_WESTERN.search, self._byte_blocks())):
            return "utf-8"
        encoding = "cp1252" if self._is_valid("cp1252") else "latin-1"  # cp1252 leaves five bytes undefined
        self.warning = f"{self.path} is not UTF-8 and was read as {encoding}; set data.encoding if that is wrong"
        return encoding

    def _is_valid(self, encoding: str) -> bool:
        decoder = codecs.getincrementaldecoder(encoding)()
        try:
            for block in self._byte_blocks():
                decoder.decode(block, final=not block)
        except UnicodeDecodeError:
            return False
        return True

    def _byte_blocks(self) -> Iterator[bytes]:
        """Read the bytes that decide on the encoding. An empty block follows if they are the whole file."""
        whole = 0 if self._is_partial else _MOST_EXPANSION * self.path.stat().st_size
        inspected = max(_LEAST_INSPECTED, whole)
        with self._file.open() as file:
            for _ in range(inspected // BLOCK):
                block = file.read(BLOCK)
                yield block
                if not block:
                    return

    @contextmanager
    def open(self, newline: str | None = None) -> Iterator[IO[str]]:
        """Open the text, in which invalid bytes are surrogates. By default all line ends become a line feed."""
        encoding = "utf-8-sig" if self.encoding == "utf-8" else self.encoding
        try:
            with self._file.open() as file, io.TextIOWrapper(file, encoding, "surrogateescape", newline) as text:
                yield text
        except UnicodeError as error:
            raise UserError(f"{self.path}: cannot be read as {self.encoding} ({error}); set data.encoding") from error

    def blocks(self) -> Iterator[str]:
        """Read the text in blocks, and raise a `UserError` at an invalid byte."""
        line = 1
        with self.open() as file:
            while block := file.read(BLOCK):
                self._check_decoded(block, line)
                line += block.count("\n")
                yield block

    def verbatim_blocks(self) -> Iterator[str]:
        """Read the text in blocks, with its own line ends and with invalid bytes as surrogates."""
        with self.open(newline="") as file:
            while block := file.read(BLOCK):
                yield block

    def lines(self) -> Iterator[str]:
        """Read the lines with their line feeds, and raise a `UserError` at an invalid byte or too long a line."""
        with self.open() as file:
            for number, line in enumerate(iter(partial(file.readline, LARGEST_RECORD + 1), ""), start=1):
                if len(line) > LARGEST_RECORD and not line.endswith("\n"):
                    raise too_large(f"{self.path}, line {number}")
                self._check_decoded(line, number)
                yield line.removeprefix("\ufeff")  # of files that were concatenated

    def _check_decoded(self, text: str, first_line: int) -> None:
        invalid = None if text.isascii() else _UNDECODED.search(text)
        if invalid is not None:
            line = first_line + text.count("\n", 0, invalid.start())
            raise UserError(
                f"{self.path}, line {line}: got the byte 0x{ord(invalid[0]) & 0xFF:02x}, which is not valid"
                f" {self.encoding}; set data.encoding to the file's encoding, such as cp1251 or shift_jis"
            )
