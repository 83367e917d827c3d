"""The format-independent interface to a table file."""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path

import pyarrow as pa

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.files.csv_rows import Cells
from gosgd.utils.errors import UserError

PREVIEW_ROWS = 1000
PREVIEW_CELLS = 50_000
MAX_COLUMNS = 1_000_000


def preview_rows(width: int) -> int:
    """Return how many leading rows to inspect when inferring the layout of a table with `width` columns."""
    return max(20, min(PREVIEW_ROWS, PREVIEW_CELLS // max(width, 1)))


def check_num_columns(path: Path, count: int) -> None:
    if count > MAX_COLUMNS:
        raise UserError(
            f"{path}: got {count:,} columns, expected at most {MAX_COLUMNS:,}; select the features that you need, and"
            " check that each sample is a row"
        )


class TableFile(ABC):
    """Base class of table files, which are read in blocks of rows."""

    format: str
    names: list[str] | None  # column names; None if the file has no header
    preview: list[Cells]  # the first data rows (at least one) as stripped strings
    max_rows: int  # upper bound on the number of rows

    def __init__(self, path: Path) -> None:
        self.path = path
        self.index_columns: list[int] = []  # columns that the file's metadata marks as a row index
        self.notes: list[str] = []  # remarks such as "no header", printed after the file name at startup
        self.skipped: list[str] = []  # descriptions of the skipped rows and columns
        self.warnings: list[str] = []

    @property
    def width(self) -> int:
        return len(self.preview[0])

    def name(self, column: int) -> str:
        """Return the name of a column in quotes, or its number if it has no name."""
        return repr(self.names[column]) if self.names and self.names[column] else str(column)

    def title(self, column: int) -> str:
        """Return the name of a column without quotes, or `column N` if it has no name."""
        return self.names[column] if self.names and self.names[column] else f"column {column}"

    def columns_named(self, name: str) -> list[int]:
        """Return the columns with exactly this name, falling back to a case-insensitive match."""
        names = self.names or []
        similar = self._columns_by_normalized_name.get(normalize_name(name), [])
        return [column for column in similar if names[column] == name] or similar

    @cached_property
    def _columns_by_normalized_name(self) -> dict[str, list[int]]:
        columns = defaultdict(list)
        for column, name in enumerate(self.names or []):
            columns[normalize_name(name)].append(column)
        return columns

    def cells(self, column: int) -> list[str]:
        """Return a column's cells from `preview`, which holds only the first rows of the file."""
        return [row[column] for row in self.preview]

    def may_hold_text(self, column: int) -> bool:
        """Return whether a column may contain strings. Formats with a schema, such as Parquet, override this."""
        return True

    @abstractmethod
    def blocks(self, columns: Sequence[int]) -> Iterator[list[pa.Array]]:
        """Yield the requested columns, one block of rows at a time."""

    def place(self, row: int) -> str:
        """Format the location of a zero-based data row for error messages."""
        return f"{self.path}: row {row + 1:,}"
