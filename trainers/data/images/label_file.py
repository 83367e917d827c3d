"""Lists images whose classes are in a file, such as a CSV file with the columns `filename,label`."""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Sequence
from itertools import islice
from pathlib import Path, PurePosixPath

import numpy as np

from gosgd.trainers.data.files.column_names import TARGET_NAMES, normalize_name
from gosgd.trainers.data.files.csv_rows import Cells, CsvRow, csv_rows
from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.folder_listing import list_folder
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.trainers.data.images.image_files import SUFFIXES
from gosgd.trainers.data.images.image_listing import PackedPaths, Split
from gosgd.trainers.data.summary_line import counted, listed
from gosgd.trainers.data.tables.classes import doubts_about_classes, number_classes
from gosgd.utils.errors import UserError, clip, suggestion

_DELIMITERS = "\t,;| "
_ROWS_INSPECTED = 50
_BOXES = re.compile(r"(\s+\d+){4}.*")
"""Bounding boxes after the class, as in LOC_val_solution.csv of ImageNet."""


class _Images:
    """Finds images by the end of their path, with or without the suffix."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self._by_name = defaultdict(list)
        for path in paths:
            for name in (path.name, path.stem):
                self._by_name[_composed(name)].append(path)

    def named(self, cell: str) -> list[Path]:
        """Return all images that a cell can mean."""
        *folders, name = PurePosixPath(_composed(cell).replace("\\", "/")).parts or [""]
        found = self._by_name.get(name, [])
        if not folders:
            return found
        return [
            path for path in found if list(map(_composed, path.absolute().parent.parts[-len(folders) :])) == folders
        ]


def list_by_labels(folder: Path, file: Path, classes: list[str] | None, key: str) -> Split:
    """List the images of a folder that a label file names.

    Args:
        classes: allowed names; by default those in the file, in ascending order.
        key: the option that names the file.

    Raises:
        UserError: the columns are ambiguous, a row names no image or no class, or an image has several classes.
    """
    if not file.is_file():
        raise UserError(f"{key}: found no file {file}; relative paths are resolved against data.root")
    listing = list_folder(folder, SUFFIXES)
    images = _Images(listing.files)
    text = TextFile(DataFile(file), None, guess="always")
    header, rows, image_column = _table(text, images, folder)
    class_column = _class_column(file, header, rows, image_column, is_checked=classes is not None)
    numbers = {_composed(name): number for number, name in enumerate(classes or [])}
    names: dict[Path, str] = {}
    width = max(len(header), len(rows[0].cells))
    for line, cells in rows:
        padded = [*cells, *[""] * width]
        image, name = padded[image_column], _composed(padded[class_column])
        path = _one_image(images, image, f"{file}:{line}", folder)
        if classes is None and (not name or "\n" in name or any(cells[len(header) or width :])):
            raise UserError(f"{file}:{line}: got the row {listed(cells)}, expected an image and one class; correct it")
        if name not in numbers:
            name = _BOXES.sub("", name)
        if classes is not None and name not in numbers:
            raise UserError(
                f"{file}:{line}: got the class {clip(name, 60)!r}, expected one of the training classes"
                f" {listed(classes)}{suggestion(name, classes)}"
            )
        if names.setdefault(path, name) != name:
            raise UserError(
                f"{file}:{line}: got a second class for {image}, expected one class per image; remove a line"
            )

    split = Split(classes or [], PackedPaths(names), hidden=listing.hidden)
    if classes is None:
        distinct = sorted(set(names.values()))
        indices, split.classes = number_classes(distinct, None, str(file), "name the class column `label`")
        numbers = dict(zip(distinct, indices.tolist(), strict=True))
    split.labels = [numbers[name] for name in names.values()]
    split.others = [path for path in listing.others if path != file]
    split.unlabelled = [path for path in listing.files if path not in names]
    if classes is None:
        counts = np.bincount(split.labels)
        split.warnings = doubts_about_classes(split.classes, counts, counts)
    if text.warning is not None:
        split.warnings.append(
            f"{file} is not Unicode and was read as {text.encoding}; if that is wrong, save it as UTF-8"
        )
    return split


def _one_image(images: _Images, cell: str, place: str, folder: Path) -> Path:
    found = images.named(cell)
    if not found:
        raise UserError(f"{place}: got {clip(cell, 60)!r}, expected the name of an image in {folder}")
    if len(found) > 1:
        raise UserError(
            f"{place}: got {clip(cell, 60)!r}, which matches {counted(len(found), 'image')} such as {found[0]} and"
            f" {found[1]}, expected one; include the folder and the file extension in the name"
        )
    return found[0]


def _rows(text: TextFile, delimiter: str, count: int | None = None) -> list[CsvRow]:
    if delimiter == " ":  # the class may contain spaces
        lines = islice(enumerate(text.lines(), 1), count)
        return [
            CsvRow(at, [cell.strip('"') for cell in line.strip().split(None, 1)]) for at, line in lines if line.strip()
        ]
    rows = islice(csv_rows(text, delimiter, 0, strict=False, skip_spaces=True), count)
    return [CsvRow(line, [cell.strip() for cell in cells]) for line, cells in rows]


def _table(text: TextFile, images: _Images, folder: Path) -> tuple[Cells, list[CsvRow], int]:
    """Return the header, which may be empty, the rows of data, and the column that names the images."""
    found = defaultdict(set)
    for delimiter in _DELIMITERS:
        rows = [row for row in _rows(text, delimiter, _ROWS_INSPECTED) if len(row.cells) > 1]
        for _, cells in rows:
            for column, cell in enumerate(cells):
                if _has_suffix(cell) or images.named(cell):
                    found[delimiter, column].add(cell)
        if rows and not rows[0].cells[0]:  # the index of pandas would match images such as 0.png
            with_index = [key for key in found if key[0] == delimiter]
            if len(rows[0].cells) > 2 and len(with_index) > 1:
                found.pop((delimiter, 0), None)
    if not found:
        raise UserError(
            f"{text.path}: no row names both an image in {folder} and its class; expected rows such as filename,label"
        )

    def evidence(key: tuple[str, int]) -> tuple[int, int]:
        existing = [cell for cell in found[key] if images.named(cell)]
        return sum(map(_has_suffix, existing)), len(existing)

    delimiter, column = max(found, key=evidence)
    rows = _rows(text, delimiter)
    start = next(at for at, (_, cells) in enumerate(rows) if found[delimiter, column] & set(cells[column : column + 1]))
    header = next((cells for _, cells in rows[:start] if sum(map(bool, cells)) > 1), [])
    return header, rows[start:], column


def _class_column(file: Path, header: Cells, rows: list[CsvRow], image_column: int, is_checked: bool) -> int:
    """Return the column of the classes. It may be guessed if its values are checked against known classes."""
    filled = [column for column, cell in enumerate(header or rows[0].cells) if cell and column != image_column]
    named = [column for column in filled if header and normalize_name(header[column]) in TARGET_NAMES]
    candidates = named or filled
    if len(candidates) == 1 or (candidates and is_checked):
        return candidates[0]
    raise UserError(
        f"{file}: got the columns {listed(header or rows[0].cells)}, expected the image and its class; if there are"
        " more columns, rename the class column (and only that one) to `label`"
    )


def _has_suffix(cell: str) -> bool:
    return cell.lower().endswith(SUFFIXES)


def _composed(name: str) -> str:
    return unicodedata.normalize("NFC", name)  # macOS stores accents as separate characters
