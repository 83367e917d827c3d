"""Detects whether a corpus file is plain text, structured rows (JSON, CSV, Parquet) or binary, and decodes its text."""

from __future__ import annotations

import codecs
import json
from collections.abc import Iterator
from pathlib import Path

from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.formats import Format, detect_format
from gosgd.trainers.data.files.text_file import TextFile, detect_utf16_or_utf32
from gosgd.trainers.data.text.corpus.columns import matching_columns
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, ReadStats
from gosgd.utils.errors import UserError

_BINARY_SNIFF_BYTES = 8000
"""As in git, a file counts as binary if it has a zero byte within this many leading bytes."""


class CorpusFile(DataFile):
    """One possibly compressed file of a text dataset. Warnings about its content or encoding are added to `stats`."""

    def __init__(self, path: Path, options: ReadOptions, stats: ReadStats) -> None:
        super().__init__(path)
        self._options = options
        self._stats = stats
        self._unicode_encoding = (
            "utf-8-sig" if self.head.startswith(codecs.BOM_UTF8) else detect_utf16_or_utf32(self.head)
        )
        self._needs_decoding = self._unicode_encoding is not None or options.encoding is not None

    @property
    def is_binary(self) -> bool:
        if self._unicode_encoding is not None or (self._options.encoding or "").startswith(("utf-16", "utf-32")):
            return False
        return b"\0" in self.head[:_BINARY_SNIFF_BYTES] or self.head.startswith(b"%PDF-")

    @property
    def is_plain(self) -> bool:
        """Whether the file is uncompressed plain text whose bytes can be used without decoding."""
        return self.compression is None and not self._needs_decoding and self.format() == "text"

    def format(self) -> Format:
        """Return the configured format, or else detect it from the content and the file name."""
        if self._options.format is not None:
            return self._options.format
        detected_format = detect_format(self.path, self.head)
        return "json" if detected_format == "text" and self._begins_with_record() else detected_format

    def text(self) -> TextFile:
        """Open the file as text. Non-UTF-8 files are read as cp1252 only if they look like Western European text."""
        text_file = TextFile(self, self._options.encoding, guess="if western", is_partial=self._options.is_partial)
        if text_file.warning is not None:
            self._stats.warn("guessed encoding", text_file.warning)
        return text_file

    def blocks(self) -> Iterator[str]:
        """Read the whole file as a single document, in blocks of text."""
        if self._options.as_bytes:
            text_file = TextFile(self, self._options.encoding, guess="never", is_partial=self._options.is_partial)
            return text_file.verbatim_blocks()
        return self.text().blocks()

    def check_document(self) -> None:
        """Check that the file is usable as a plain-text document, and warn about binary or non-UTF-8 content."""
        if self.is_binary:
            problem = f"{self.path}: got binary data, expected text, JSON Lines, CSV or Parquet"
            if not self._options.as_bytes:
                raise UserError(f"{problem}; for token ids use data.name=tokens")
            self._stats.warn(
                "binary", f"{problem}; each byte is read as a token; if the file holds token ids, use data.name=tokens"
            )
        elif self._options.as_bytes and not self._needs_decoding and not self._begins_as_utf8():
            warning = f"{self.path} is not UTF-8, and its bytes are used as they are; set data.encoding"
            self._stats.warn("encoding", warning)

    def _begins_with_record(self) -> bool:
        """Return whether the first line is a JSON object with a text or conversation column."""
        line = self.head.decode(self._unicode_encoding or "utf-8", errors="replace").lstrip().partition("\n")[0]
        try:
            record = json.loads(line) if line.startswith("{") else {}
        except (ValueError, RecursionError):
            return False
        return bool(matching_columns(record, self._options)) or "text" in record or "messages" in record

    def _begins_as_utf8(self) -> bool:
        try:
            codecs.getincrementaldecoder("utf-8")().decode(self.head)
        except UnicodeDecodeError:
            return False
        return True
