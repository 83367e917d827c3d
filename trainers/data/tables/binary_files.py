"""Tables in Parquet, Arrow and .npz files, and in memory."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from gosgd.trainers.data.files.columnar_file import ColumnarFile
from gosgd.trainers.data.files.csv_rows import Cells
from gosgd.trainers.data.files.read_errors import damaged_file_error
from gosgd.trainers.data.tables.base import TableFile, check_num_columns, preview_rows
from gosgd.utils.errors import UserError

_CELLS_IN_BLOCK = 2**15


def _rows_in_block(width: int) -> int:
    return max(256, _CELLS_IN_BLOCK // width)


def _as_text(columns: Sequence[pa.Array]) -> list[Cells]:
    rows = zip(*(column.to_pylist() for column in columns), strict=True)
    return [["" if value is None else str(value).strip() for value in row] for row in rows]


class ColumnarTable(TableFile):
    """A table in a Parquet or Arrow file. A corrupt or empty file raises a `UserError`."""

    format = "columnar"

    def __init__(self, path: Path, file: ColumnarFile) -> None:
        super().__init__(path)
        self._file = file
        schema = file.schema
        self.max_rows = file.count_rows()
        if not self.max_rows:
            raise UserError(f"{path}: has no rows of data")
        self.names = [name.strip() for name in schema.names]
        self._num_columns = len(schema.names)
        check_num_columns(path, self._num_columns)
        index_names = (schema.pandas_metadata or {}).get("index_columns", [])
        self.index_columns = [
            column
            for column, name in enumerate(schema.names)
            if name in index_names or name.startswith("__index_level_")
        ]
        first_block = next(self.blocks(range(self._num_columns)))
        self.preview = _as_text([column[: preview_rows(self._num_columns)] for column in first_block])

    def may_hold_text(self, column: int) -> bool:
        arrow_type = self._file.schema.types[column]
        arrow_type = arrow_type.value_type if pa.types.is_dictionary(arrow_type) else arrow_type
        return str(arrow_type) in ("string", "large_string", "string_view")

    def blocks(self, columns: Sequence[int]) -> Iterator[list[pa.Array]]:
        for batch in self._file.batches(_rows_in_block(self._num_columns)):
            yield [batch.column(column) for column in columns]


class MemoryTable(TableFile):
    """An in-memory table, given as a DataFrame, a dictionary of columns, or a list of row dictionaries."""

    format = "columnar"

    def __init__(self, rows: Any) -> None:
        super().__init__(Path("samples"))
        if isinstance(rows, Mapping) and not any(map(np.ndim, rows.values())):
            rows = [rows]
        try:
            self._table = pa.Table.from_pylist(rows) if isinstance(rows, list | tuple) else pa.table(rows)
        except (TypeError, ValueError) as error:
            raise UserError(
                f"got samples that do not form a table ({error}), expected the same columns and types in every row"
            ) from error
        self.max_rows = self._table.num_rows
        if not self.max_rows:
            raise UserError("got a table without rows to preprocess, expected at least one sample")
        # Drop the columns that pyarrow appends for a DataFrame's index.
        self.names = [name.strip() for name in self._table.column_names if not name.startswith("__index_level_")]
        self.preview = _as_text(self._table[: preview_rows(len(self.names))].columns[: len(self.names)])

    def blocks(self, columns: Sequence[int]) -> Iterator[list[pa.Array]]:
        for batch in self._table.to_batches(_rows_in_block(self.width)):
            yield [batch.column(column) for column in columns]


class NpzTable(TableFile):
    """Presents the .npz arrays `x` [N, F] and `y` [N] as a table. `y` is the last column, if `needs_target` is set."""

    format = "npz"
    names = None

    def __init__(self, path: Path, encoding: str | None, needs_target: bool = True) -> None:
        super().__init__(path)
        self._x, self._y = _read_arrays(path, encoding or "utf-8", needs_target)
        self.max_rows = len(self._y)
        width = self._x.shape[1] + needs_target
        check_num_columns(path, width)
        self.preview = _as_text([column[: preview_rows(width)] for column in next(self.blocks(range(width)))])

    def name(self, column: int) -> str:
        """Return `'y'` for the target column, and the column index for a feature."""
        return "'y'" if column == self._x.shape[1] else str(column)

    def blocks(self, columns: Sequence[int]) -> Iterator[list[pa.Array]]:
        """Yield blocks with the features as float64 and the target as strings."""
        block_rows = _rows_in_block(len(columns))
        for start in range(0, len(self._y), block_rows):
            features = self._x[start : start + block_rows].T.astype(np.float64, order="C")
            arrays = [*map(pa.array, features), pa.array(self._y[start : start + block_rows].astype(str))]
            yield [arrays[column] for column in columns]


def _read_arrays(path: Path, encoding: str, needs_target: bool) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as archive:
            arrays = {name: archive[name] for name in ("x", "y") if name in archive}
    except MemoryError:
        raise
    except Exception as error:  # a damaged file may raise anything
        raise damaged_file_error(path, f"cannot be read as .npz ({error})") from error
    if not needs_target and "x" in arrays:
        arrays["y"] = np.zeros(arrays["x"].shape[:1])
    if len(arrays) != 2:
        raise UserError(f"{path}: has no array {'y' if 'x' in arrays else 'x'!r}, expected x [N, F] and y [N]")
    x, y = arrays["x"], arrays["y"]
    if x.ndim != 2 or x.shape[1] < 1 or y.shape != x.shape[:1] or not len(y) or x.dtype.kind not in "fiub":
        raise UserError(
            f"{path}: got x {x.dtype} {list(x.shape)} and y {list(y.shape)}, expected numbers x [N, F] and y [N]"
        )
    if len(infinite_indices := np.argwhere(np.isinf(x))):
        row, feature = infinite_indices[0]
        raise UserError(f"{path}: x[{row}, {feature}] is {x[row, feature]}, expected a finite number")
    if y.dtype.kind == "S":
        try:
            return x, np.char.decode(y, encoding)
        except UnicodeDecodeError as error:
            raise UserError(
                f"{path}: got {bytes(error.object)!r} in y, which is not valid {encoding}; set data.encoding to the"
                " encoding of the labels, such as latin-1"
            ) from None
    return x, y.astype(np.int8) if y.dtype.kind == "b" else y
