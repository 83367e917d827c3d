"""Lists the images of a dataset split, using folder names as class labels."""

import os
from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from gosgd.trainers.data.files.folder_listing import is_hidden, list_folder
from gosgd.trainers.data.images.image_files import IMAGE_SUFFIXES
from gosgd.trainers.data.images.image_splits import normalize_name, subfolders
from gosgd.utils.errors import UserError, suggestion


class PackedPaths:
    """A compact list of paths, stored in a single byte buffer.

    A list of `Path` objects takes five times the memory, and reference count updates would trigger copy-on-write in
    every forked DataLoader worker.
    """

    def __init__(self, paths: Iterable[Path | str] = ()) -> None:
        self._path_bytes = bytearray()
        self._end_offsets = array("q", [0])
        self.extend(paths)

    def extend(self, paths: Iterable[Path | str]) -> None:
        for path in paths:
            self._path_bytes += os.fsencode(path)
            self._end_offsets.append(len(self._path_bytes))

    def __len__(self) -> int:
        return len(self._end_offsets) - 1

    def __getitem__(self, index: int) -> str:
        return os.fsdecode(bytes(self._path_bytes[self._end_offsets[index] : self._end_offsets[index + 1]]))


@dataclass
class ImageSplit:
    """The image paths and labels of one dataset split, and the files that were skipped."""

    classes: list[str]
    paths: PackedPaths = field(default_factory=PackedPaths)
    labels: list[int] = field(default_factory=list)
    outside_class_folders: list[Path] = field(default_factory=list)
    others: list[Path] = field(default_factory=list)  # files that are not images
    hidden: list[Path] = field(default_factory=list)  # hidden and system files
    unreadable: list[str] = field(default_factory=list)  # an error message for each corrupt image
    unlabelled: list[Path] = field(default_factory=list)  # images that are missing from the label file
    warnings: list[str] = field(default_factory=list)

    def skip(self, unreadable: dict[int, str]) -> None:
        """Drop the corrupt images in `unreadable`, which maps image indices to error messages."""
        if not unreadable:
            return
        kept_indices = [index for index in range(len(self.labels)) if index not in unreadable]
        if empty_classes := set(self.labels) - {self.labels[index] for index in kept_indices}:
            error = unreadable[self.labels.index(min(empty_classes))]
            raise UserError(f"the class {self.classes[min(empty_classes)]!r} has no image that can be read; {error}")
        self.unreadable = [unreadable[index] for index in sorted(unreadable)]
        self.paths = PackedPaths(self.paths[index] for index in kept_indices)
        self.labels = [self.labels[index] for index in kept_indices]


def list_by_folders(folder: Path, classes: list[str] | None = None) -> ImageSplit:
    """List a folder with one subfolder per class. The allowed `classes` default to the subfolder names."""
    folders = subfolders(folder)
    if not folders:
        config_key = "data.labels" if classes is None else "data.test_labels"
        hint = f"; if the labels are listed in a file, set {config_key} to that file"
        raise UserError(f"data.root: {folder} has no subfolders, expected one for each class{hint}")
    split = ImageSplit(classes or [subfolder.name for subfolder in folders])
    for entry in folder.iterdir():
        if is_hidden(entry):
            split.hidden.append(entry)
        elif not entry.is_dir():
            (split.outside_class_folders if entry.suffix.lower() in IMAGE_SUFFIXES else split.others).append(entry)
    for class_folder in folders:
        label = _class_index(class_folder, split.classes)
        listing = list_folder(class_folder, IMAGE_SUFFIXES)
        if not listing.files:
            raise UserError(f"{class_folder} has no images ({', '.join(IMAGE_SUFFIXES)})")
        split.paths.extend(listing.files)
        split.labels += [label] * len(listing.files)
        split.others += listing.others
        split.hidden += listing.hidden
    return split


def _class_index(folder: Path, classes: list[str]) -> int:
    if folder.name in classes:
        return classes.index(folder.name)
    normalized_names = [normalize_name(name) for name in classes]
    if normalized_names.count(normalize_name(folder.name)) != 1:
        raise UserError(
            f"{folder}: class {folder.name!r} is not among the training classes{suggestion(folder.name, classes)}"
        )
    return normalized_names.index(normalize_name(folder.name))
