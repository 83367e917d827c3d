"""Tables of numbers and categories with a target column, from CSV, Parquet, Arrow or .npz files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from gosgd.trainers.data.base import DATA
from gosgd.trainers.data.files.read_errors import require_pyarrow
from gosgd.trainers.data.preprocessing import TableLayout
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.trainers.data.sampling.stratified_split import Indices, stratified_split
from gosgd.trainers.data.tables.options import TableConfig as TableConfig
from gosgd.utils.errors import UserError

_CELLS_PER_CHUNK = 2**14


@DATA.register(TableConfig)
def table(config: TableConfig) -> RawData:
    """Read a table; the classes are the values of the target in ascending order.

    Raises:
        UserError: a file is missing, damaged or ambiguous, a cell is not a number, or the table is too large.
    """
    return split_table(config, None, ())


def split_table(
    config: TableConfig, layout: TableLayout | None, class_names: Sequence[str], is_resumed: bool = False
) -> RawData:
    """Read the training rows and the test rows; see `read_table` for the arguments."""
    require_pyarrow(config.path)
    try:
        return _read_and_split(config, layout, class_names, is_resumed)
    except MemoryError as error:
        raise UserError(
            f"{config.path}: the table does not fit into the memory that this process may use; use fewer rows, or fewer"
            " columns with data.ignore"
        ) from error


def load_test_table(config: TableConfig, path: str, layout: TableLayout, class_names: Sequence[str]) -> RawData:
    """Load an entire file as the test set of a trained model."""
    require_pyarrow(path)
    from gosgd.trainers.data.tables.reading import read_table

    if not Path(path).expanduser().is_file():
        raise UserError(f"data.test_path: found no file {path} (in {Path.cwd()})")
    loaded = read_table(config.model_copy(update={"path": path, "test_path": None}), layout, class_names)
    rows = TensorSource(torch.from_numpy(loaded.x), torch.from_numpy(loaded.y))
    return RawData(rows, rows, len(class_names) or 1, summary=loaded.summary, warnings=loaded.warnings, table=layout)


def _read_and_split(
    config: TableConfig, layout: TableLayout | None, class_names: Sequence[str], is_resumed: bool
) -> RawData:
    from gosgd.trainers.data.tables.reading import read_table  # lazy, so that other datasets need no pyarrow

    loaded = read_table(config, layout, class_names, is_resumed)
    x, y, train_size = loaded.x, loaded.y, loaded.num_train_rows
    if config.test_path is None:
        strata = y if loaded.class_names else np.zeros(len(y))
        train, test = stratified_split(strata, max(1, round(config.test_fraction * len(y))), config.split_seed)
        _move_test_rows_to_end(x, train, test)
        y = np.concatenate([y[train], y[test]])
        train_size = len(train)
    samples = TensorSource(torch.from_numpy(x), torch.from_numpy(y))
    parts = TensorSource(*samples[:train_size]), TensorSource(*samples[train_size:])
    return RawData(
        *parts,
        len(loaded.class_names) or 1,
        summary=loaded.summary,
        warnings=loaded.warnings,
        class_names=loaded.class_names,
        feature_names=loaded.feature_names,
        table=loaded.layout,
    )


def _move_test_rows_to_end(x: npt.NDArray[np.float64], train: Indices, test: Indices) -> None:
    """Reorder the rows in place, so that the training rows need no copy. `train` must be ascending."""
    test_rows = x[test]
    size = max(1, _CELLS_PER_CHUNK // x.shape[1])
    for start in range(0, len(train), size):
        rows = train[start : start + size]
        x[start : start + len(rows)] = x[rows]
    x[len(train) :] = test_rows
