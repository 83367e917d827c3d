"""Detects whether a corpus file is plain text, structured rows (JSON, CSV, Parquet) or binary, and decodes its text."""

import codecs
import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.formats import PROSE_SUFFIXES, Format, data_suffix, detect_format, format_by_name
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.trainers.data.text.corpus.columns import matching_columns
from gosgd.trainers.data.text.corpus.document_types import ReadOptions
from gosgd.utils.errors import UserError

_BINARY_SNIFF_LENGTH = 8000
"""As in git, a file counts as binary if it has a zero within this many leading characters."""
_BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_BLOCKS_TO_CHECK = 1024
"""A memory-mapped file is checked only this far, because every worker maps it and it may be very large."""


class CorpusFile(DataFile):
    """One possibly compressed file of a text dataset."""

    def __init__(self, path: Path, options: ReadOptions) -> None:
        super().__init__(path)
        self._options = options
        self.text = TextFile(self, options.encoding)

    @property
    def is_binary(self) -> bool:
        """Whether the file is no text in any encoding. Text in the wrong one must be reported, and not be skipped."""
        has_text_name = data_suffix(self.path) in PROSE_SUFFIXES or format_by_name(self.path) != "text"
        if self.head.startswith(_BYTE_ORDER_MARKS) or (has_text_name and self.text.begins_with_zeros):
            return False
        return "\0" in self.text.head[:_BINARY_SNIFF_LENGTH] or self.head.startswith(b"%PDF-")

    @property
    def is_plain(self) -> bool:
        """Whether the file is uncompressed plain text whose bytes can be used without decoding."""
        needs_decoding = self.text.encoding != "utf-8" or self.head.startswith(codecs.BOM_UTF8)
        return self.compression is None and not needs_decoding and self.format() == "text"

    def format(self) -> Format:
        """Return the configured format, or else detect it from the content and the file name."""
        if self._options.format is not None:
            return self._options.format
        detected_format = detect_format(self.path, self.head)
        return "json" if detected_format == "text" and self._begins_with_record() else detected_format

    def blocks(self) -> Iterator[str]:
        """Read the whole file as a single document, in blocks of text."""
        as_bytes = self._options.as_bytes
        if self.is_binary and not (as_bytes and self._options.encoding == "utf-8"):
            alternative = ", and to train on its bytes as they are, set data.encoding=utf-8" if as_bytes else ""
            raise UserError(
                f"{self.path}: got binary data, expected text, JSON Lines, CSV or Parquet; for UTF-16 set"
                f" data.encoding, for token ids use data.name=tokens{alternative}"
            )
        return self.text.blocks(as_bytes=as_bytes)

    def check_start(self) -> None:
        """Raise a `UserError` unless the file begins with valid text."""
        for _ in islice(self.blocks(), _BLOCKS_TO_CHECK):
            pass

    def _begins_with_record(self) -> bool:
        """Return whether the first line is a JSON object with a text or conversation column."""
        line = self.text.head.removeprefix("\ufeff").lstrip().partition("\n")[0]
        try:
            record = json.loads(line) if line.startswith("{") else {}
        except ValueError, RecursionError:
            return False
        return bool(matching_columns(record, self._options)) or "text" in record or "messages" in record
