"""Lists images whose classes are in a file, such as a CSV file with the columns `filename,label`."""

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
from gosgd.trainers.data.images.image_files import IMAGE_SUFFIXES
from gosgd.trainers.data.images.image_listing import ImageSplit, PackedPaths
from gosgd.trainers.data.summary_line import name_list, pluralize
from gosgd.trainers.data.tables.classes import assign_class_indices, class_label_warnings
from gosgd.utils.delimiters import ROWS_FOR_DELIMITER, find_delimiter
from gosgd.utils.errors import UserError, clip, suggestion

_BOUNDING_BOX_PATTERN = re.compile(r"(\s+\d+){4}.*")
"""Matches box coordinates that follow the class name, as in ImageNet's LOC_val_solution.csv, to strip them."""


class _ImageLookup:
    """Looks up images by file name or trailing path components, with or without the file extension."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self._paths_by_name = defaultdict(list)
        for path in paths:
            for name in (path.name, path.stem):
                self._paths_by_name[_normalize_nfc(name)].append(path)

    def find_matches(self, cell: str) -> list[Path]:
        """Return all images that match the file name or partial path in `cell`."""
        *folders, name = PurePosixPath(_normalize_nfc(cell).replace("\\", "/")).parts or [""]
        matches = self._paths_by_name.get(name, [])
        if not folders:
            return matches
        return [
            path
            for path in matches
            if list(map(_normalize_nfc, path.absolute().parent.parts[-len(folders) :])) == folders
        ]


def list_by_labels(folder: Path, file: Path, encoding: str | None, classes: list[str] | None, key: str) -> ImageSplit:
    """List the images in `folder` that appear in the label file, with their labels.

    Args:
        classes: allowed class names; by default the sorted labels of the file.
        key: the label file's config key, for error messages.

    Raises:
        UserError: the columns are ambiguous, a row names no image or no class, or an image has several classes.
    """
    if not file.is_file():
        raise UserError(f"{key}: found no file {file}; relative paths are resolved against data.root")
    listing = list_folder(folder, IMAGE_SUFFIXES)
    images = _ImageLookup(listing.files)
    header, rows, image_column = _parse_label_file(TextFile(DataFile(file), encoding), images, folder)
    class_column = _class_column(file, header, rows, image_column, classes_known=classes is not None)
    class_to_idx = {_normalize_nfc(name): label for label, name in enumerate(classes or [])}
    class_by_path: dict[Path, str] = {}
    width = max(len(header), len(rows[0].cells))
    for line, cells in rows:
        padded_cells = [*cells, *[""] * width]
        image, name = padded_cells[image_column], _normalize_nfc(padded_cells[class_column])
        path = _resolve_image(images, image, f"{file}:{line}", folder)
        if classes is None and (not name or "\n" in name or any(cells[len(header) or width :])):
            raise UserError(
                f"{file}:{line}: got the row {name_list(cells)}, expected an image and one class; correct it"
            )
        if name not in class_to_idx:
            name = _BOUNDING_BOX_PATTERN.sub("", name)
        if classes is not None and name not in class_to_idx:
            raise UserError(
                f"{file}:{line}: got the class {clip(name, 60)!r}, expected one of the training classes"
                f" {name_list(classes)}{suggestion(name, classes)}"
            )
        if class_by_path.setdefault(path, name) != name:
            raise UserError(
                f"{file}:{line}: got a second class for {image}, expected one class per image; remove a line"
            )

    split = ImageSplit(classes or [], PackedPaths(class_by_path), hidden=listing.hidden)
    if classes is None:
        unique_labels = sorted(set(class_by_path.values()))
        indices, split.classes = assign_class_indices(unique_labels, None, str(file), "name the class column `label`")
        class_to_idx = dict(zip(unique_labels, indices.tolist(), strict=True))
    split.labels = [class_to_idx[name] for name in class_by_path.values()]
    split.others = [path for path in listing.others if path != file]
    split.unlabelled = [path for path in listing.files if path not in class_by_path]
    if classes is None:
        class_counts = np.bincount(split.labels)
        split.warnings = class_label_warnings(split.classes, class_counts, class_counts)
    return split


def _resolve_image(images: _ImageLookup, cell: str, file_and_line: str, folder: Path) -> Path:
    matches = images.find_matches(cell)
    if not matches:
        raise UserError(f"{file_and_line}: got {clip(cell, 60)!r}, expected the name of an image in {folder}")
    if len(matches) > 1:
        raise UserError(
            f"{file_and_line}: got {clip(cell, 60)!r}, which matches {pluralize(len(matches), 'image')} such as"
            f" {matches[0]} and {matches[1]}, expected one; include the folder and the file extension in the name"
        )
    return matches[0]


def _read_rows(text_file: TextFile, delimiter: str, max_rows: int | None = None) -> list[CsvRow]:
    if delimiter == " ":  # split only at the first space, because the class name may contain spaces
        lines = islice(enumerate(text_file.lines(), 1), max_rows)
        return [
            CsvRow(line_number, [cell.strip('"') for cell in line.strip().split(None, 1)])
            for line_number, line in lines
            if line.strip()
        ]
    rows = islice(csv_rows(text_file, delimiter, 0, strict=False, skip_spaces=True), max_rows)
    return [CsvRow(line, [cell.strip() for cell in cells]) for line, cells in rows]


def _parse_label_file(text: TextFile, images: _ImageLookup, folder: Path) -> tuple[Cells, list[CsvRow], int]:
    """Parse a label file into (header or empty list, data rows, index of the image column)."""

    def count_images(cells: Cells) -> int:
        return sum(_has_image_suffix(cell) + bool(images.find_matches(cell)) for cell in cells)

    delimiter = find_delimiter(
        lambda candidate: (row.cells for row in _read_rows(text, candidate, ROWS_FOR_DELIMITER)), count_images
    )
    rows = _read_rows(text, delimiter)
    first_rows = [cells for _, cells in rows[:ROWS_FOR_DELIMITER] if len(cells) > 1]
    image_cells = defaultdict(set)
    for cells in first_rows:
        for column, cell in enumerate(cells):
            if count_images([cell]):
                image_cells[column].add(cell)
    # An unnamed first column is a pandas index: 0 does not mean 0.png.
    if len(image_cells) > 1 and len(first_rows[0]) > 2 and not first_rows[0][0]:
        image_cells.pop(0, None)
    if not image_cells:
        raise UserError(
            f"{text.path}: no row names both an image in {folder} and its class; expected rows such as filename,label"
        )

    def match_score(column: int) -> tuple[int, int]:
        matched_names = [cell for cell in image_cells[column] if images.find_matches(cell)]
        return sum(map(_has_image_suffix, matched_names)), len(matched_names)

    column = max(image_cells, key=match_score)
    first_data_row = next(
        index for index, (_, cells) in enumerate(rows) if image_cells[column] & set(cells[column : column + 1])
    )
    header = next((cells for _, cells in rows[:first_data_row] if sum(map(bool, cells)) > 1), [])
    return header, rows[first_data_row:], column


def _class_column(file: Path, header: Cells, rows: list[CsvRow], image_column: int, classes_known: bool) -> int:
    """Return the index of the label column.

    If several columns qualify, take the first only if `classes_known`, as a wrong pick then fails label validation.
    """
    filled_columns = [column for column, cell in enumerate(header or rows[0].cells) if cell and column != image_column]
    label_columns = [column for column in filled_columns if header and normalize_name(header[column]) in TARGET_NAMES]
    candidates = label_columns or filled_columns
    if len(candidates) == 1 or (candidates and classes_known):
        return candidates[0]
    raise UserError(
        f"{file}: got the columns {name_list(header or rows[0].cells)}, expected the image and its class; if there are"
        " more columns, rename the class column (and only that one) to `label`"
    )


def _has_image_suffix(cell: str) -> bool:
    return cell.lower().endswith(IMAGE_SUFFIXES)


def _normalize_nfc(name: str) -> str:
    return unicodedata.normalize("NFC", name)  # macOS stores accents as separate characters
