"""Lists the images of a split with their classes, from the names of folders or from a file of labels."""

from __future__ import annotations

import os
import re
from array import array
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from gosgd.configs.support.errors import UserError, clip, suggestion
from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.folder_listing import is_hidden, list_folder
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.trainers.data.images.image_files import SUFFIXES
from gosgd.trainers.data.images.image_splits import folded, subfolders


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
    """

    classes: list[str]
    paths: PackedPaths = field(default_factory=PackedPaths)
    labels: list[int] = field(default_factory=list)
    loose: list[Path] = field(default_factory=list)
    others: list[Path] = field(default_factory=list)
    hidden: list[Path] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)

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
        fix = "" if classes is None else "; if a file has the classes of its images, name it in data.test_labels"
        raise UserError(f"data.root: {folder} has no folders, expected one for each class{fix}")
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
    names = [folded(name) for name in classes]
    if names.count(folded(folder.name)) != 1:
        raise UserError(
            f"{folder}: class {folder.name!r} is not among those of train/{suggestion(folder.name, classes)}"
        )
    return names.index(folded(folder.name))


def list_by_labels(folder: Path, file: Path, classes: list[str]) -> Split:
    """List a folder whose images have their classes in a file.

    Each line has the name of an image, with or without its suffix, and a class. Further numbers, such as the boxes in
    val_annotations.txt of Tiny ImageNet and in LOC_val_solution.csv of ImageNet, are ignored, and so is a header.

    Raises:
        UserError: a line names no image or no class, or an image has no class or several.
    """
    if not file.is_file():
        raise UserError(f"data.test_labels: found no file {file}; a relative path begins in data.root")
    listing = list_folder(folder, SUFFIXES)
    images = {name: path for path in listing.files for name in (path.stem, path.name)}
    numbers = {name: number for number, name in enumerate(classes)}
    labels: dict[Path, int] = {}
    lines = enumerate(TextFile(DataFile(file), None, guess="always").lines(), 1)
    for row, (line, text) in enumerate((line, text) for line, text in lines if text.strip()):
        image, name = _image_and_class(text, numbers)
        if row == 0 and image not in images and name not in numbers:
            continue
        if image not in images:
            raise UserError(f"{file}:{line}: got {clip(image, 60)!r}, expected the name of an image in {folder}")
        if name not in numbers:
            raise UserError(
                f"{file}:{line}: got the class {clip(name, 60)!r}, expected one of train/{suggestion(name, classes)}"
            )
        if labels.setdefault(images[image], numbers[name]) != numbers[name]:
            raise UserError(f"{file}:{line}: got a second class for {image}, expected one; remove a line")
    if missing := [path for path in listing.files if path not in labels]:
        raise UserError(f"{file}: has no class for {len(missing):,} of the images, such as {missing[0]}; add lines")
    others = [path for path in listing.others if path != file]
    return Split(classes, PackedPaths(labels), list(labels.values()), [], others, listing.hidden)


def _image_and_class(line: str, classes: Collection[str]) -> tuple[str, str]:
    delimiter = next((one for one in "\t,;" if one in line), None)
    image, name, *_ = (cell.strip().strip('"') for cell in [*line.split(delimiter, 2 if delimiter else 1), ""])
    return image, name if name in classes else re.sub(r"(\s+\d+){4}.*", "", name)
