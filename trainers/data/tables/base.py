"""The format-independent interface to a table file."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from gosgd.trainers.data.files.csv_rows import Cells

PREVIEW_ROWS = 1000
PREVIEW_CELLS = 50_000


def preview_rows(width: int) -> int:
    """Return how many leading rows to inspect when inferring the layout of a table with `width` columns."""
    return max(20, min(PREVIEW_ROWS, PREVIEW_CELLS // max(width, 1)))


class TableFile(ABC):
    """A file with a table, which is read in blocks of rows.

    Attributes:
        names: the names of the columns; None if the file has no header.
        preview: the first rows of data as text, without surrounding spaces; at least one.
        max_rows: upper bound of the number of rows.
        index_columns: the columns that the file itself marks as an index.
        notes: unusual properties of the file, for `Data.summary`.
        skipped: descriptions of the skipped rows and columns.
    """

    format: str
    names: list[str] | None
    preview: list[Cells]
    max_rows: int

    def __init__(self, path: Path) -> None:
        self.path = path
        self.index_columns: list[int] = []
        self.notes: list[str] = []
        self.skipped: list[str] = []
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

    def cells(self, column: int) -> list[str]:
        """Return the cells of a column in the preview."""
        return [row[column] for row in self.preview]

    def may_hold_text(self, column: int) -> bool:
        """Return whether the column's stored type can hold strings. The preview cannot tell, as it is all text."""
        return True

    @abstractmethod
    def blocks(self, columns: Sequence[int]) -> Iterator[list[pa.Array]]:
        """Yield the requested columns, one block of rows at a time.

        Raises:
            UserError: the file is damaged.
        """

    def place(self, row: int) -> str:
        """Format the location of a zero-based data row for error messages."""
        return f"{self.path}: row {row + 1:,}"
