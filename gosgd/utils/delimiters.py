"""Finds the delimiter of a CSV file, for tables, text corpora, label files and matrices.

`csv.Sniffer` cannot do this: it is misled by title rows, and takes the comma in `0,5;1,5;0` for the delimiter.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

ROWS_FOR_DELIMITER = 50
"""The number of leading rows that are enough to find the delimiter."""
_DELIMITERS = (";", "\t", "|", ",")  # the first wins a tie; the comma is last because it may be a decimal comma


class _Score(NamedTuple):
    """How well a delimiter splits a file. Only rows with an expected value and the most common width count."""

    rows: int
    values: int
    cells: int


def find_delimiter(
    split: Callable[[str], Iterable[list[str]]], count_values: Callable[[list[str]], int], *, may_be_space: bool = True
) -> str:
    """Return the delimiter that gives the most rows of equal width in which the caller recognizes values.

    Args:
        split: splits the file's first rows at a given delimiter.
        count_values: counts what the caller expects in a row, such as numbers or the names of images.
    """
    rows = {delimiter: list(split(delimiter)) for delimiter in _DELIMITERS}
    scores = {delimiter: _score(rows[delimiter], count_values) for delimiter in _DELIMITERS}
    best = max(_DELIMITERS, key=lambda delimiter: (scores[delimiter].rows, scores[delimiter].values))
    # Spaces also occur inside cells and after delimiters, so they need much more evidence.
    space = _score(split(" ") if may_be_space else [], count_values)
    if space.rows > 2 * scores[best].rows and 2 * space.values >= space.cells:
        return " "
    if scores[best].rows:
        return best
    # Nothing was recognized, as in a table of words, so only the widths of the rows can tell.
    scores = {delimiter: _score(rows[delimiter], len) for delimiter in _DELIMITERS}
    best = max(_DELIMITERS, key=lambda delimiter: scores[delimiter].rows)
    if 2 * scores[best].rows > len(rows[best]):
        return best
    return " " if space.rows else ","


def _score(rows: Iterable[list[str]], count_values: Callable[[list[str]], int]) -> _Score:
    shapes = [(len(cells), values) for cells in rows if len(cells) > 1 and (values := count_values(cells))]
    if not shapes:
        return _Score(0, 0, 0)
    usual_width, num_rows = Counter(width for width, _ in shapes).most_common(1)[0]
    return _Score(num_rows, sum(values for width, values in shapes if width == usual_width), num_rows * usual_width)
