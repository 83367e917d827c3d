"""Opening of text files that may be compressed, and whose encoding is unknown."""

from __future__ import annotations

import codecs
import io
from pathlib import Path
from typing import TextIO

import pyarrow as pa

from gosgd.configs.errors import UserError
from gosgd.trainers.data.downloads import damaged

COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".zst": "zstd"}
# Latin-1 decodes the five bytes that cp1252 does not define.
GUESSED_ENCODINGS = ("cp1252", "latin-1")
# The mark of UTF-32 begins with that of UTF-16.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CHARACTERS_AT_ONCE = 2**18


def open_text(path: Path, encoding: str) -> TextIO:
    """Open a file for reading; all kinds of line ends become a line feed."""
    if codecs.lookup(encoding).name == "utf-8":
        encoding = "utf-8-sig"
    return io.TextIOWrapper(_open_bytes(path), encoding)


def _open_bytes(path: Path) -> io.BufferedReader:
    if compression := COMPRESSIONS.get(path.suffix.lower()):
        return io.BufferedReader(pa.CompressedInputStream(path.open("rb"), compression))
    return path.open("rb")


def encoding_and_lines(path: Path, given: str | None) -> tuple[str, int]:
    """Return the encoding in which the whole file can be decoded, and the number of its lines.

    Raises:
        UserError: the file is damaged, or does not have the given encoding.
    """
    try:
        candidates = [given] if given else _likely_encodings(path)
        for encoding in candidates[:-1]:
            try:
                return encoding, _count_lines(path, encoding)
            except UnicodeError:
                continue
        return candidates[-1], _count_lines(path, candidates[-1])
    except LookupError as error:
        raise UserError(f"got data.encoding {given!r}, expected an encoding such as utf-8 or cp1251") from error
    except UnicodeError as error:
        raise UserError(f"{path}: cannot be read as {candidates[-1]} ({error}); set data.encoding") from error
    except OSError as error:
        raise damaged(path, f"cannot be read ({error})") from error


def _likely_encodings(path: Path) -> list[str]:
    with _open_bytes(path) as file:
        start = file.read(4096)
    for mark, encoding in _MARKS.items():
        if start.startswith(mark):
            return [encoding]
    # In UTF-16 without a mark, every other byte of digits and delimiters is zero.
    if 4 * start.count(0) > len(start):
        return ["utf-16-le" if start[1::2].count(0) > start[::2].count(0) else "utf-16-be"]
    return ["utf-8", *GUESSED_ENCODINGS]


def _count_lines(path: Path, encoding: str) -> int:
    lines = 1
    with open_text(path, encoding) as file:
        while text := file.read(_CHARACTERS_AT_ONCE):
            lines += text.count("\n")
    return lines
