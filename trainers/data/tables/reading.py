"""Reads table files into a feature array and a target array."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from numpy.typing import NDArray

from gosgd.trainers.data.files.columnar_file import ColumnarFile
from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.formats import ARROW_DESCRIPTION, PARQUET_DESCRIPTION, describe_format, format_by_name
from gosgd.trainers.data.preprocessing import TableLayout
from gosgd.trainers.data.summary_line import name_list, pluralize, summary_line
from gosgd.trainers.data.tables.base import TableFile
from gosgd.trainers.data.tables.binary_files import ColumnarTable, MemoryTable, NpzTable
from gosgd.trainers.data.tables.categories import Categories, are_prices, find_categories
from gosgd.trainers.data.tables.cell_reader import CellReader
from gosgd.trainers.data.tables.classes import FractionalTargetError, assign_class_indices, class_label_warnings
from gosgd.trainers.data.tables.columns import (
    Columns,
    choose_columns,
    likely_target,
    match_columns,
    match_features,
    resumed_columns,
)
from gosgd.trainers.data.tables.csv_file import CsvTable
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.utils.errors import UserError, clip
from gosgd.utils.usable_memory import available_memory

# Each feature value takes 8 bytes when read as float64, plus 4 for its normalized float32 copy.
_BYTES_PER_CELL = 12
_FORMAT_DESCRIPTIONS = {"parquet": PARQUET_DESCRIPTION, "json": "JSON"}


@dataclass
class Table:
    """A tabular dataset in memory: `num_train_rows` rows from the training file, then any rows from the test file."""

    x: npt.NDArray[np.float64]  # features, [rows, features]
    y: npt.NDArray[Any]  # int64 class indices or float64 regression targets, [rows]
    class_names: list[str]
    feature_names: list[str]
    num_train_rows: int
    summary: str
    warnings: list[str]
    layout: TableLayout


@contextmanager
def _system_allocator() -> Iterator[None]:
    """Let pyarrow use malloc. Its default allocator keeps tens of megabytes, which NumPy and torch cannot reuse."""
    previous_pool = pa.default_memory_pool()
    pa.set_memory_pool(pa.system_memory_pool())
    try:
        yield
    finally:
        pa.set_memory_pool(previous_pool)
        pa.system_memory_pool().release_unused()


@_system_allocator()
def read_table(
    config: TableConfig, layout: TableLayout | None = None, class_names: Sequence[str] = (), is_resumed: bool = False
) -> Table:
    """Read `config.path` and `config.test_path` into one `Table`.

    Args:
        layout, class_names: the column roles and classes that a model was trained with; by default they are inferred.
        is_resumed: whether training resumes on `config.path`, which must then have no new columns or categories.

    Raises:
        UserError: a file is missing, damaged or ambiguous, a cell is not a number, or the table is too large.
    """
    if layout is not None:
        target_type = "classes" if class_names else "numbers"
        if (config.target_type or ("classes" if is_resumed else target_type)) != target_type:
            raise UserError(f"data.target_type: got {config.target_type}, expected {target_type} as in training")
        config = config.model_copy(update={"target_type": target_type})
    readers = _open_readers(config, layout, is_resumed)
    train = readers[0]
    feature_names = train.feature_names()
    x = _allocate_features(train.file.path, sum(reader.file.max_rows for reader in readers), len(feature_names))
    y: NDArray[Any] = np.empty(len(x), np.float64 if train.columns.has_numeric_target else np.int32)
    label_to_idx = {name: index for index, name in enumerate(class_names)}
    num_rows = 0
    for reader in readers:
        reader.read_into(x[num_rows:], y[num_rows:], label_to_idx)
        num_rows += reader.rows
    if is_resumed and layout is not None and not layout.allows_new_categories:
        _reject_unknown_categories(train)
    y = y[:num_rows]
    target_name = train.file.name(train.columns.target)
    names: list[str] = []
    if train.columns.has_numeric_target:
        target_note = f"targets from {y.min():g} to {y.max():g} in column {target_name}"
    else:
        class_of_value, names = _resolve_classes(train, list(label_to_idx), class_names, config.path)
        y = class_of_value[y]
        target_note = f"{len(names):,} classes in column {target_name} ({name_list(names)})"

    notes = [
        f"{config.path}{train.notes()}: {pluralize(train.rows, 'row')}, {pluralize(x.shape[1], 'feature')},"
        f" {target_note}"
    ]
    if train.categories:
        encoded = [f"{train.file.name(column)} ({len(encoder.values)})" for column, encoder in train.categories.items()]
        notes.append(f"categories in {name_list(encoded)}")
    skipped = list(train.file.skipped)
    for test in readers[1:]:
        notes.append(f"held out: {pluralize(test.rows, 'row')} of {config.test_path}{test.notes()}")
        skipped += [f"{part} in {test.file.path.name}" for part in test.file.skipped]
    warnings = [warning for reader in readers for warning in reader.file.warnings]
    if layout is None and names:
        warnings += class_label_warnings(names, np.bincount(y), np.bincount(y[: train.rows], minlength=len(names)))
    return Table(
        x[:num_rows], y, names, feature_names, train.rows, summary_line(notes, skipped), warnings, train.layout()
    )


def _resolve_classes(
    train: CellReader, values: list[str], model_classes: Sequence[str], path: str
) -> tuple[npt.NDArray[np.int64], list[str]]:
    """Return the class index of each distinct target value, and the class names."""
    fix = f"that is column {train.file.name(train.columns.target)}; set data.target to use another one"
    if likely_name := likely_target(train.file, train.columns):
        fix += f", such as {likely_name!r}"
    try:
        if not model_classes and are_prices(values):
            raise FractionalTargetError(f"{path}: the target holds prices such as {values[0]}, expected classes; {fix}")
        class_of_value, names = assign_class_indices(values, train.decimal, path, fix)
    except FractionalTargetError as error:
        raise FractionalTargetError(f"{error}; to predict continuous values, set task.name=regression") from None
    if model_classes and names != list(model_classes):
        unknown_class = next(name for name in names if name not in model_classes)
        raise UserError(
            f"{path}: got the class {unknown_class!r}, expected one of the model's classes: {name_list(model_classes)}"
        )
    return class_of_value, names


def _reject_unknown_categories(train: CellReader) -> None:
    for column, value in train.unknown_categories.items():
        raise UserError(
            f"{train.file.path}: column {train.file.name(column)}: got the category {clip(value, 60)!r}, expected one"
            f" that the model was trained on: {name_list(train.categories[column].values)}; restore the original data,"
            " or start a new run with train.init_from and train.keep_encoding=true"
        )


def open_features(rows: Any, config: TableConfig, layout: TableLayout, needs_same_names: bool = False) -> CellReader:
    """Open unlabelled rows for inference, from a file path or an in-memory table.

    Args:
        needs_same_names: whether a renamed column is an error, instead of being matched by position with a warning.
    """
    file: TableFile
    if not isinstance(rows, str | os.PathLike):
        file = MemoryTable(rows)
    elif Path(rows).suffix.lower() == ".npz":
        file = NpzTable(Path(rows).expanduser(), config.encoding, needs_target=False)
    else:
        # The header row is recognized by the column name in `target`. Unlabelled files lack it, so pass a feature name.
        name = layout.names[layout.features[0]] if layout.names else None
        file = _open_table(
            config.model_copy(update={"target": name or -1}), "the argument", str(rows), layout.names or []
        )
    return _reader_with_layout(layout, file, match_features(file, layout, needs_same_names), config)


def _open_readers(config: TableConfig, layout: TableLayout | None, is_resumed: bool) -> list[CellReader]:
    if layout is None:
        train = _open_table(config, "data.path", config.path, [])
        columns = choose_columns(train, _config_for_file(train, config))
        train_reader = CellReader(train, columns, find_categories(train, columns), config.decimal)
    elif is_resumed:
        train = _open_table(config, "data.path", config.path, [])
        train_reader = _reader_with_layout(
            layout, train, resumed_columns(train, layout, _config_for_file(train, config)), config
        )
    else:
        train_reader = _open_with_layout(layout, config, "data.path", config.path)
    if config.test_path is None:
        return [train_reader]
    return [train_reader, _open_with_layout(train_reader.layout(), config, "data.test_path", config.test_path)]


def _open_with_layout(layout: TableLayout, config: TableConfig, config_key: str, name: str) -> CellReader:
    file = _open_table(config, config_key, name, layout.names or [])
    return _reader_with_layout(layout, file, match_columns(file, layout, _config_for_file(file, config)), config)


def _reader_with_layout(layout: TableLayout, file: TableFile, columns: Columns, config: TableConfig) -> CellReader:
    column_mapping = dict(zip(layout.features, columns.features, strict=True))
    categories = {column_mapping[column]: Categories(values) for column, values in layout.categories.items()}
    column_mapping[layout.target] = columns.target
    currencies = {column_mapping[column]: currency for column, currency in layout.currencies.items()}
    return CellReader(file, columns, categories, config.decimal, layout.decimal, currencies)


def _config_for_file(file: TableFile, config: TableConfig) -> TableConfig:
    """Override `data.target` for .npz files, whose target is always the array `y`."""
    return config.model_copy(update={"target": -1}) if isinstance(file, NpzTable) else config


def _open_table(config: TableConfig, key: str, file_name: str, expected_names: list[str]) -> TableFile:
    path = Path(file_name).expanduser()
    if not path.is_file():
        raise UserError(f"table: found no file {path} (in {Path.cwd()}); set {key} to a CSV, Parquet or .npz file")
    if path.suffix.lower() == ".npz":
        return NpzTable(path, config.encoding)
    file = DataFile(path)
    file_format = describe_format(path, file.head) or _FORMAT_DESCRIPTIONS.get(format_by_name(path))
    if file_format is None:
        return CsvTable(file, config, expected_names)
    if file_format in (PARQUET_DESCRIPTION, ARROW_DESCRIPTION):
        return ColumnarTable(path, ColumnarFile(file, is_parquet=file_format == PARQUET_DESCRIPTION))
    raise UserError(f"{path}: got {file_format}, expected CSV, Parquet, Arrow or .npz; save the table in such a format")


def _allocate_features(path: Path, rows: int, features: int) -> npt.NDArray[np.float64]:
    # Check up front: Linux overcommits memory, so the allocation would succeed and the OOM killer would strike later.
    needed_bytes, free_bytes = _BYTES_PER_CELL * rows * features, available_memory()
    if needed_bytes > free_bytes:
        raise UserError(
            f"{path}: {rows:,} rows of {features:,} features need {needed_bytes:,} bytes of memory, but only"
            f" {free_bytes:,} bytes are available; use fewer rows, or drop columns with data.ignore"
        )
    return np.empty((rows, features))
