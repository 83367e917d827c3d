"""Writes CSV files that are safe to open in a spreadsheet, one row at a time."""

import codecs
import csv
import io
import re
import shutil
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import IO

from gosgd.launch.output import remove_on_write_error

Row = Sequence[str | float | None]

_FORMULA_PREFIXES = ("=", "+", "-", "@")
_NEGATIVE_NUMBER = re.compile(r"-\d+([.,]\d+)?([eE][+-]?\d+)?")
_BLOCK_BYTES = 2**16


def escape_formula(text: str) -> str:
    """Prefix an apostrophe if a spreadsheet would evaluate the text as a formula. Negative numbers are left as is."""
    is_formula = text.lstrip().startswith(_FORMULA_PREFIXES) and not _NEGATIVE_NUMBER.fullmatch(text)
    return f"'{text}" if is_formula else text


def write_rows(stream: IO[str], rows: Iterable[Row]) -> None:
    """Write CSV rows, quoting every string so that spreadsheets do not split it at other separators, such as `;`."""
    writer = csv.writer(stream, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerows([escape_formula(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)


def write_csv(path: Path, rows: Iterable[Row]) -> None:
    """Stream rows to a temporary file, and then to `path`, so that an error in a late row leaves no partial result."""
    is_pipe = path.exists() and not path.is_file()
    with remove_on_write_error(path), tempfile.TemporaryFile(dir=None if is_pipe else path.parent) as temp_file:
        text_stream = io.TextIOWrapper(temp_file, "utf-8", errors="backslashreplace", newline="")
        write_rows(text_stream, rows)
        text_stream.flush()
        temp_file.seek(0)
        is_ascii = all(block.isascii() for block in iter(lambda: temp_file.read(_BLOCK_BYTES), b""))
        temp_file.seek(0)
        with path.open("wb") as file:
            # Excel needs a BOM to detect UTF-8. Omit it for ASCII, since csv.reader would keep it in the first cell.
            file.write(b"" if is_ascii else codecs.BOM_UTF8)
            shutil.copyfileobj(temp_file, file)
