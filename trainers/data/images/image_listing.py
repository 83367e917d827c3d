"""Lists the images of a split with their classes from the names of their folders."""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from gosgd.trainers.data.files.folder_listing import is_hidden, list_folder
from gosgd.trainers.data.images.image_files import SUFFIXES
from gosgd.trainers.data.images.image_splits import normalize_name, subfolders
from gosgd.utils.errors import UserError, suggestion


class PackedPaths:
    """Paths in one buffer.

    A list of `Path` objects takes five times the memory, and each loader process would copy it bit by bit, because
    reading an object changes its reference count.
    """

    def __init__(self, paths: Iterable[Path | str] = ()) -> None:
        self._text = bytearray()
        self._ends = array("q", [0])
        self.extend(paths)

    def extend(self, paths: Iterable[Path | str]) -> None:
        """Append paths."""
        for path in paths:
            self._text += os.fsencode(path)
            self._ends.append(len(self._text))

    def __len__(self) -> int:
        return len(self._ends) - 1

    def __getitem__(self, index: int) -> str:
        return os.fsdecode(bytes(self._text[self._ends[index] : self._ends[index + 1]]))


@dataclass
class Split:
    """The images of a split.

    Attributes:
        classes: the names of the classes.
        paths, labels: the file and the class of each image.
        loose: images that are in no folder of a class.
        others, hidden: see `Listing`.
        unreadable: for each file that is skipped because it is no complete image, its path and the cause.
        unlabelled: images that the label file does not name.
        warnings: doubts about the label file.
    """

    classes: list[str]
    paths: PackedPaths = field(default_factory=PackedPaths)
    labels: list[int] = field(default_factory=list)
    loose: list[Path] = field(default_factory=list)
    others: list[Path] = field(default_factory=list)
    hidden: list[Path] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    unlabelled: list[Path] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def skip(self, unreadable: dict[int, str]) -> None:
        """Remove the images with these indices and problems.

        Raises:
            UserError: no image of a class is left.
        """
        if not unreadable:
            return
        kept = [at for at in range(len(self.labels)) if at not in unreadable]
        if lost := set(self.labels) - {self.labels[at] for at in kept}:
            first = unreadable[self.labels.index(min(lost))]
            raise UserError(f"the class {self.classes[min(lost)]!r} has no image that can be read; {first}")
        self.unreadable = [unreadable[at] for at in sorted(unreadable)]
        self.paths = PackedPaths(self.paths[at] for at in kept)
        self.labels = [self.labels[at] for at in kept]


def list_by_folders(folder: Path, classes: list[str] | None = None) -> Split:
    """List a folder that has one subfolder for each class.

    Args:
        classes: allowed names; by default those of the subfolders.
    """
    folders = subfolders(folder)
    if not folders:
        key = "data.labels" if classes is None else "data.test_labels"
        fix = f"; if the labels are listed in a file, set {key} to that file"
        raise UserError(f"data.root: {folder} has no subfolders, expected one for each class{fix}")
    split = Split(classes or [one.name for one in folders])
    for entry in folder.iterdir():
        if is_hidden(entry):
            split.hidden.append(entry)
        elif not entry.is_dir():
            (split.loose if entry.suffix.lower() in SUFFIXES else split.others).append(entry)
    for class_folder in folders:
        label = _class_number(class_folder, split.classes)
        listing = list_folder(class_folder, SUFFIXES)
        if not listing.files:
            raise UserError(f"{class_folder} has no images ({', '.join(SUFFIXES)})")
        split.paths.extend(listing.files)
        split.labels += [label] * len(listing.files)
        split.others += listing.others
        split.hidden += listing.hidden
    return split


def _class_number(folder: Path, classes: list[str]) -> int:
    if folder.name in classes:
        return classes.index(folder.name)
    names = [normalize_name(name) for name in classes]
    if names.count(normalize_name(folder.name)) != 1:
        raise UserError(
            f"{folder}: class {folder.name!r} is not among the training classes{suggestion(folder.name, classes)}"
        )
    return names.index(normalize_name(folder.name))
