"""A file of a corpus: whether it holds text, rows or binary data, and how its text is decoded."""

from __future__ import annotations

import codecs
import json
from collections.abc import Iterator
from pathlib import Path

from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.formats import Format, format_of
from gosgd.trainers.data.files.text_file import TextFile, wide_encoding
from gosgd.trainers.data.text.corpus.columns import matching_columns
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, ReadStats
from gosgd.utils.errors import UserError

_BINARY_WITHIN = 8000
"""Like git, we take a file for binary if it has a zero byte among so many first bytes."""


class CorpusFile(DataFile):
    """A file with the options of its corpus, and the account that receives its warnings."""

    def __init__(self, path: Path, options: ReadOptions, account: ReadStats) -> None:
        super().__init__(path)
        self._options = options
        self._account = account
        self._unicode = "utf-8-sig" if self.head.startswith(codecs.BOM_UTF8) else wide_encoding(self.head)
        self._is_decoded = self._unicode is not None or options.encoding is not None

    @property
    def is_binary(self) -> bool:
        """Whether the file is no text in any encoding."""
        if self._unicode is not None or (self._options.encoding or "").startswith(("utf-16", "utf-32")):
            return False
        return b"\0" in self.head[:_BINARY_WITHIN] or self.head.startswith(b"%PDF-")

    @property
    def is_plain(self) -> bool:
        """Whether the bytes on the disk are the bytes of the text."""
        return self.compression is None and not self._is_decoded and self.format() == "text"

    def format(self) -> Format:
        """Return the format that the configuration names, else that of the content, else that of the name."""
        if self._options.format is not None:
            return self._options.format
        found = format_of(self.path, self.head)
        return "json" if found == "text" and self._begins_with_record() else found

    def text(self) -> TextFile:
        """Return the text. The model learns it, so the encoding is guessed only if the result is plausible."""
        text = TextFile(self, self._options.encoding, guess="if western", is_partial=self._options.is_partial)
        if text.warning is not None:
            self._account.warn("guessed encoding", text.warning)
        return text

    def blocks(self) -> Iterator[str]:
        """Read a file that is one document."""
        if self._options.as_bytes:
            text = TextFile(self, self._options.encoding, guess="never", is_partial=self._options.is_partial)
            return text.verbatim_blocks()
        return self.text().blocks()

    def check_document(self) -> None:
        """Check a file that is one document.

        Raises:
            UserError: a tokenizer would get binary data.
        """
        if self.is_binary:
            got = f"{self.path}: got binary data, expected text, JSON Lines, CSV or Parquet"
            if not self._options.as_bytes:
                raise UserError(f"{got}; for token ids use data.name=tokens")
            self._account.warn(
                "binary", f"{got}; each byte is read as a token; if the file holds token ids, use data.name=tokens"
            )
        elif self._options.as_bytes and not self._is_decoded and not self._begins_as_utf8():
            warning = f"{self.path} is not UTF-8, and its bytes are used as they are; set data.encoding"
            self._account.warn("encoding", warning)

    def _begins_with_record(self) -> bool:
        """Whether the first line is a JSON object with the column of the text."""
        line = self.head.decode(self._unicode or "utf-8", errors="replace").lstrip().partition("\n")[0]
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
