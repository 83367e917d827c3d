"""Tables of numbers with a column of classes, from .csv or .npz files."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import torch

from gosgd.configs.errors import UserError, suggestion
from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import DATA, DataConfig
from gosgd.trainers.data.downloads import damaged
from gosgd.trainers.data.samples import RawData, TensorSource
from gosgd.trainers.data.stratified_split import stratified_split

Table = tuple[npt.NDArray[np.float64], npt.NDArray[Any]]
"""Features [N, F] and the values of the target [N], numbers or text."""


class TableConfig(DataConfig):
    """Options of a table."""

    name: Literal["table"] = "table"
    path: str = Field(min_length=1, description=".csv, or .npz with arrays x [N, F] and y [N]")
    test_path: str | None = Field(
        default=None, min_length=1, description="file with the test rows; null: test_fraction of the rows of path"
    )
    target: str | int = Field(default=-1, description="column of the classes, by name or by number; -1 is the last")
    delimiter: str = Field(
        default=",", min_length=1, max_length=1, description="character between the columns of a .csv"
    )
    test_fraction: float = Field(default=0.2, gt=0, lt=1, description="share of the rows of each class for testing")
    split_seed: int = Field(default=0, ge=0, lt=2**32, description="determines the test rows")


@DATA.register(TableConfig)
def table(config: TableConfig) -> RawData:
    """Read a table; the classes are the values of the target in ascending order.

    Raises:
        UserError: a file is missing, or a cell is not a number.
    """
    x, target = _read(config, config.path)
    rows = len(x)
    if config.test_path is not None:
        test_x, test_target = _read(config, config.test_path)
        if test_x.shape[1] != x.shape[1]:
            raise UserError(
                f"{config.test_path} has {test_x.shape[1]} features, expected {x.shape[1]} as in {config.path}"
            )
        x, target = np.concatenate([x, test_x]), np.concatenate([target, test_target])
    y, classes = _numbered(target, config.path)
    samples = TensorSource(torch.from_numpy(x), torch.from_numpy(y))
    if config.test_path is None:
        train, test = stratified_split(y, max(1, round(config.test_fraction * rows)), config.split_seed)
    else:
        train, test = np.arange(rows), np.arange(rows, len(x))
    summary = f"{config.path}: {rows:,} rows, {x.shape[1]:,} features, {classes:,} classes"
    return RawData(samples.subset(train), samples.subset(test), classes, summary=summary)


def _read(config: TableConfig, name: str) -> Table:
    path = Path(name).expanduser()
    if not path.is_file():
        raise UserError(f"table: found no file {path} (in {Path.cwd()}); set data.path to a .csv or .npz file")
    return _read_npz(path) if path.suffix == ".npz" else _read_csv(path, config.target, config.delimiter)


def _read_csv(path: Path, target: str | int, delimiter: str) -> Table:
    """Read a .csv file; its first row is a header if none of the cells is a number."""
    try:
        with path.open(newline="", encoding="utf-8-sig") as file:
            reader = csv.reader(file, delimiter=delimiter, strict=True)
            rows = [(reader.line_num, [cell.strip() for cell in row]) for row in reader if row]
    except (OSError, csv.Error, UnicodeDecodeError) as error:
        raise damaged(path, f"cannot be read as a table of text ({error})") from error
    header = rows.pop(0)[1] if rows and all(_number(cell) is None for cell in rows[0][1]) else None
    if not rows:
        raise UserError(f"{path}: has no rows of data")
    width = len(header or rows[0][1])
    for line, row in rows:
        if len(row) != width:
            raise UserError(f"{path}:{line}: got {len(row)} cells, expected {width} separated by {delimiter!r}")
    if width < 2:
        raise UserError(f"{path}: has one column separated by {delimiter!r}, expected features and a target")
    column = _column(target, header, width, path)
    classes = np.array([row.pop(column) for _, row in rows])
    texts = [_number(one) is None for one in classes]
    if header is None and len(texts) > 1 and texts[0] and not any(texts[1:]):
        rows, classes = rows[1:], classes[1:]  # a header in which pandas has numbered the features
    x = np.array([[_number(cell) for cell in row] for _, row in rows], dtype=np.float64)
    if len(wrong := np.argwhere(~np.isfinite(x))):
        index, feature = wrong[0]
        line, row = rows[index]
        name = np.delete(header or [str(number) for number in range(width)], column)[feature]
        raise UserError(f"{path}:{line}: column '{name}': got {row[feature]!r}, expected a finite number")
    return x, classes


def _number(cell: str) -> float | None:
    try:
        return float(cell)
    except ValueError:
        return None


def _column(target: str | int, header: list[str] | None, width: int, path: Path) -> int:
    if isinstance(target, str):
        if header is None or target not in header:
            known = (
                f"columns {', '.join(header)}{suggestion(target, header)}" if header else "no header; give its number"
            )
            raise UserError(f"{path}: got data.target {target!r}, but the file has {known}")
        return header.index(target)
    if not -width <= target < width:
        raise UserError(f"{path}: got data.target {target}, expected a column of {-width} ... {width - 1}")
    return target % width


def _read_npz(path: Path) -> Table:
    """Arrays `x` [N, F] and `y` [N] of a .npz file."""
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as held:
            arrays = {name: held[name] for name in ("x", "y") if name in held}
    except Exception as error:  # a damaged file may raise anything
        raise damaged(path, f"cannot be read as .npz ({error})") from error
    if len(arrays) != 2:
        raise UserError(f"{path}: has no array {'y' if 'x' in arrays else 'x'!r}, expected x [N, F] and y [N]")
    x, y = arrays["x"], arrays["y"]
    if x.ndim != 2 or x.shape[1] < 1 or y.shape != x.shape[:1] or not len(y) or x.dtype.kind not in "fiub":
        raise UserError(
            f"{path}: got x {x.dtype} {list(x.shape)} and y {list(y.shape)}, expected numbers x [N, F] and y [N]"
        )
    if len(wrong := np.argwhere(~np.isfinite(x))):
        row, feature = wrong[0]
        raise UserError(f"{path}: x[{row}, {feature}] is {x[row, feature]}, expected a finite number")
    return x.astype(np.float64), y


def _numbered(target: npt.NDArray[Any], path: str) -> tuple[npt.NDArray[np.int64], int]:
    """Number the values of the target in ascending order; returns the classes 0 ... C - 1, and C."""
    try:
        values = target.astype(np.float64)
    except ValueError:
        values = target
    if values.dtype.kind == "f" and not (np.isfinite(values).all() and (values == np.round(values)).all()):
        odd = values[~(np.isfinite(values) & (values == np.round(values)))][0]
        raise UserError(f"{path}: the target holds {odd}, expected classes (whole numbers or text), no quantities")
    found, y = np.unique(values, return_inverse=True)
    if len(found) < 2:
        raise UserError(f"{path}: the target holds only {str(found[0])!r}, expected at least two classes")
    return y.astype(np.int64).reshape(-1), len(found)
