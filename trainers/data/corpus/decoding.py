"""Opens a file of a corpus: its compression, its format and the encoding of its text."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import gzip
import io
import json
import lzma
import re
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from gosgd.configs.errors import UserError
from gosgd.trainers import hub
from gosgd.trainers.data.corpus.reading import Format, ReadOptions

_BLOCK = 1 << 16
_BINARY_WITHIN = 8000
"""Like git, we take a file for binary if it has a zero byte among so many first bytes."""
_COMPRESSIONS = {
    "gzip": rb"\x1f\x8b\x08",
    "bz2": rb"BZh[1-9]1AY&SY",
    "xz": rb"\xfd7zXZ\x00",
    "zstd": rb"\x28\xb5\x2f\xfd",
    "lz4": rb"\x04\x22\x4d\x18",
    "zip": rb"PK\x03\x04",
}
_COMPRESSED_SUFFIXES = {".gz", ".gzip", ".bz2", ".xz", ".zst", ".zstd", ".lz4", ".zip"}
_FORMATS: dict[str, Format] = {
    ".jsonl": "json",
    ".ndjson": "json",
    ".json": "json",
    ".csv": "csv",
    ".tsv": "csv",
    ".parquet": "parquet",
    ".arrow": "arrow",
    ".feather": "arrow",
}
# The mark of UTF-32 begins with that of UTF-16.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
_UNDECODED = re.compile("[\udc80-\udcff]")
"""The characters with which `surrogateescape` replaces invalid bytes."""
_CONTROL = re.compile("[\x00-\x08\x0e-\x1a]")


class ArchiveError(UserError):
    """A file is an archive of several files."""


def suffix_of(path: Path) -> str:
    """Return the suffix of a file in lower case, without that of a compression."""
    if path.suffix.lower() in _COMPRESSED_SUFFIXES:
        path = path.with_suffix("")
    return path.suffix.lower()


def format_by_name(path: Path) -> Format:
    """Return the format that the name of a file suggests."""
    return _FORMATS.get(suffix_of(path), "text")


class CorpusFile:
    """A file of a corpus, which its first bytes and its name identify.

    Attributes:
        compression: name of the compression; None if there is none.
        head: the first bytes after decompression.
        position: how many bytes of the file on the disk have been read.

    Raises:
        ArchiveError: the file is an archive of several files.
        UserError: the file is damaged or cannot be read.
    """

    def __init__(self, path: Path, options: ReadOptions) -> None:
        self.path = path
        self._options = options
        self._raw: IO[bytes] | None = None
        self.compression: str | None = None
        with self.open() as file:
            start = file.read(16)
        self.compression = next((name for name, magic in _COMPRESSIONS.items() if re.match(magic, start)), None)
        with self.open() as file:
            self.head = file.read(_BLOCK)
        if self.head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in self.head[:257]:
            raise ArchiveError(f"{path}: got a tar archive, expected a file or folder of text; unpack it")
        self._unicode = _unicode_encoding(self.head)

    @property
    def position(self) -> int:
        return 0 if self._raw is None or self._raw.closed else self._raw.tell()

    @property
    def is_binary(self) -> bool:
        """Whether the file is no text in any encoding."""
        if self._unicode is not None or (self._options.encoding or "").startswith(("utf-16", "utf-32")):
            return False
        return b"\0" in self.head[:_BINARY_WITHIN] or self.head.startswith(b"%PDF-")

    @property
    def is_plain(self) -> bool:
        """Whether the bytes on the disk are the bytes of the text."""
        decoded = self._unicode is not None or self._options.encoding is not None
        return self.compression is None and not decoded and self.format() == "text"

    def format(self) -> Format:
        """Return the format that the configuration names, else that of the content, else that of the name."""
        if self._options.format is not None:
            return self._options.format
        if self.head.startswith(b"PAR1") and b"\0" in self.head:
            return "parquet"
        if self.head.startswith(b"ARROW1\0\0"):
            return "arrow"
        by_name = format_by_name(self.path)
        return "json" if by_name == "text" and self._begins_with_record() else by_name

    def _begins_with_record(self) -> bool:
        """Whether the first line is a JSON object with the column of the text."""
        line = self.head.decode(self._unicode or "utf-8", errors="replace").lstrip().partition("\n")[0]
        try:
            record = json.loads(line) if line.startswith("{") else {}
        except ValueError:
            return False
        return any(column in record for column in (self._options.column, "text", "messages"))

    @contextlib.contextmanager
    def open(self) -> Iterator[IO[bytes]]:
        """Open the decompressed bytes. Errors of the disk and of the compression become a `UserError`."""
        try:
            with self.path.open("rb") as self._raw, self._decompressed(self._raw) as file:
                yield file
        except PermissionError as error:
            raise UserError(f"{self.path}: cannot be read ({error.strerror}); change its permissions") from error
        except (OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, UnicodeError) as error:
            raise damaged(self.path, error) from error

    def _decompressed(self, raw: IO[bytes]) -> Any:
        match self.compression:
            case None:
                return raw
            case "gzip":
                return gzip.open(raw)
            case "bz2":
                return bz2.open(raw)
            case "xz":
                return lzma.open(raw)
            case "zip":
                return self._only_member(zipfile.ZipFile(raw))
        pyarrow = hub.require("pyarrow", f"{self.path} ({self.compression})")
        return io.BufferedReader(pyarrow.CompressedInputStream(raw, self.compression))

    def _only_member(self, archive: zipfile.ZipFile) -> IO[bytes]:
        names = [name for name in archive.namelist() if not name.endswith("/") and not name.startswith("__MACOSX/")]
        if len(names) != 1 or format_by_name(Path(names[0])) != format_by_name(self.path):
            raise ArchiveError(
                f"{self.path}: got a zip archive or an office document, expected text, JSON Lines, CSV or Parquet;"
                " unpack or export it"
            )
        return archive.open(names[0])

    def blocks(self) -> Iterator[str]:
        """Read a text file in blocks.

        Raises:
            UserError: the text is not valid in its encoding, although a tokenizer needs it.
        """
        as_bytes = self._options.as_bytes
        line = 1
        with self._open_text(newline="" if as_bytes else None) as file:
            while block := file.read(_BLOCK):
                if not as_bytes:
                    self._check_decoded(block, line)
                    line += block.count("\n")
                yield block

    def lines(self) -> Iterator[str]:
        """Read the lines, each with a line feed at its end.

        Raises:
            UserError: a line is not valid in the encoding.
        """
        with self._open_text(newline=None) as file:
            for number, line in enumerate(file, start=1):
                self._check_decoded(line, number)
                yield line.removeprefix("\ufeff")  # of files that were concatenated

    @contextlib.contextmanager
    def _open_text(self, newline: str | None) -> Iterator[IO[str]]:
        encoding = self._unicode or "utf-8"
        if self._unicode is None and self._options.encoding is not None and not self._is_utf8():
            encoding = self._options.encoding
        with self.open() as file, io.TextIOWrapper(file, encoding, "surrogateescape", newline) as text:
            yield text

    def _is_utf8(self) -> bool:
        """Whether the whole file is UTF-8. A folder may contain such files beside those of `data.encoding`."""
        decoder = codecs.getincrementaldecoder("utf-8")()
        with self.open() as file:
            try:
                while block := file.read(_BLOCK):
                    decoder.decode(block)
                decoder.decode(b"", final=True)
            except UnicodeDecodeError:
                return False
        return b"\0" not in self.head

    def begins_as_unicode(self) -> bool:
        """Return whether the first bytes are valid in the encoding in which they are read."""
        if self._unicode is not None or self._options.encoding is not None:
            return True
        try:
            codecs.getincrementaldecoder("utf-8")().decode(self.head)
        except UnicodeDecodeError:
            return False
        return True

    def _check_decoded(self, text: str, first_line: int) -> None:
        invalid = None if text.isascii() else _UNDECODED.search(text)
        if invalid is not None:
            line = first_line + text.count("\n", 0, invalid.start())
            raise UserError(
                f"{self.path}, line {line}: got the byte 0x{ord(invalid[0]) & 0xFF:02x}, expected"
                f" {self._options.encoding or 'UTF-8'}; set data.encoding to that of the file, such as cp1252 for"
                " Windows in western languages"
            )


def damaged(path: Path, error: Exception) -> UserError:
    """Return the error for a file that a library cannot read."""
    cause = str(error).strip().partition("\n")[0]
    return UserError(f"{path}: got a damaged or incomplete file ({cause}); copy or download it again")


def _unicode_encoding(head: bytes) -> str | None:
    """Return the encoding that a byte order mark names, or UTF-16 if every second byte is zero; otherwise None."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if head.startswith(mark):
            return encoding
    for encoding, upper_bytes in (("utf-16-le", head[1::2]), ("utf-16-be", head[::2])):
        if 2 * upper_bytes.count(0) > len(upper_bytes):
            text = head.decode(encoding, errors="replace")
            if not _CONTROL.search(text):  # arrays of small numbers have the same zeros
                return encoding
    return None
