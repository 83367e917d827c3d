"""Tables of numbers and categories with a target column, from CSV, Parquet, Arrow or .npz files."""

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
    """Load a tabular dataset. Class indices follow the sorted values of the target column."""
    return split_table(config, None, ())


def split_table(
    config: TableConfig, layout: TableLayout | None, class_names: Sequence[str], is_resumed: bool = False
) -> RawData:
    """Load a table's training and test sets, reusing a trained model's column `layout` and `class_names` if given."""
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
    table = read_table(config.model_copy(update={"path": path, "test_path": None}), layout, class_names)
    rows = TensorSource(torch.from_numpy(table.x), torch.from_numpy(table.y))
    return RawData(rows, rows, len(class_names) or 1, summary=table.summary, warnings=table.warnings, table=layout)


def _read_and_split(
    config: TableConfig, layout: TableLayout | None, class_names: Sequence[str], is_resumed: bool
) -> RawData:
    from gosgd.trainers.data.tables.reading import read_table  # lazy, so that other datasets need no pyarrow

    full_table = read_table(config, layout, class_names, is_resumed)
    x, y, train_size = full_table.x, full_table.y, full_table.num_train_rows
    if config.test_path is None:
        strata = y if full_table.class_names else np.zeros(len(y))
        train, test = stratified_split(strata, max(1, round(config.test_fraction * len(y))), config.split_seed)
        _move_test_rows_to_end(x, train, test)
        y = np.concatenate([y[train], y[test]])
        train_size = len(train)
    samples = TensorSource(torch.from_numpy(x), torch.from_numpy(y))
    splits = TensorSource(*samples[:train_size]), TensorSource(*samples[train_size:])
    return RawData(
        *splits,
        len(full_table.class_names) or 1,
        summary=full_table.summary,
        warnings=full_table.warnings,
        class_names=full_table.class_names,
        feature_names=full_table.feature_names,
        table=full_table.layout,
    )


def _move_test_rows_to_end(x: npt.NDArray[np.float64], train_indices: Indices, test_indices: Indices) -> None:
    """Reorder the rows in place, so that the training rows need no copy. `train_indices` must be ascending."""
    test_rows = x[test_indices]
    rows_per_chunk = max(1, _CELLS_PER_CHUNK // x.shape[1])
    for start in range(0, len(train_indices), rows_per_chunk):
        row_indices = train_indices[start : start + rows_per_chunk]
        x[start : start + len(row_indices)] = x[row_indices]
    x[len(train_indices) :] = test_rows
