"""Images with one folder for each class: root/train/CLASS/ and root/test/CLASS/, or only root/CLASS/."""

from __future__ import annotations

import unicodedata
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor
from torch.utils.data import Dataset

from gosgd.configs.schema_base import Field
from gosgd.configs.support.errors import UserError, suggestion
from gosgd.trainers.data.base import DATA, ImageConfig
from gosgd.trainers.data.files.folder_listing import is_hidden, list_folder, skipped_files
from gosgd.trainers.data.images.image_files import SUFFIXES, Background, brightest_deep_pixel, read_image, usual_white
from gosgd.trainers.data.images.image_splits import find_splits, look_like_splits, subfolders
from gosgd.trainers.data.sampling.samples import DatasetSource, RawData, TensorSource
from gosgd.trainers.data.sampling.stratified_split import stratified_split
from gosgd.trainers.data.summary_line import counted, listed, summary_line

_NEEDED_BY = "data set 'image_folder'"
_IMAGES_INSPECTED = 200
_UNREAD_IMAGES = (".cr2", ".dcm", ".dng", ".exr", ".heic", ".heif", ".jxl", ".nef", ".psd", ".svg", ".tga")


class ImageFolderConfig(ImageConfig):
    """Options of a folder of images."""

    name: Literal["image_folder"] = "image_folder"
    root: str = Field(
        min_length=1, description="folder with train/ and test/ (or val/), or with one folder for each class"
    )
    test_root: str | None = Field(
        default=None,
        min_length=1,
        description="folder with the held-out images of each class; null: test/ or val/ in root, else test_fraction",
    )
    size: int = Field(
        default=32, ge=1, description="side of the square: the shorter side is resized to it, the centre kept"
    )
    grayscale: bool = Field(default=False, description="one channel instead of three")
    white: float | None = Field(
        default=None,
        gt=0,
        description="value of white in grey images of more than 8 bits, such as 4095; null: 1, 255 or 65535, by the"
        " brightest pixel",
    )
    background: Background | None = Field(
        default=None, description="colour behind transparent pixels; null: white, but black for a white drawing"
    )
    test_fraction: float = Field(
        default=0.2, gt=0, lt=1, description="share of each class for testing if there is no test/"
    )
    split_seed: int = Field(default=0, ge=0, lt=2**32, description="determines the test images if there is no test/")
    in_memory: bool = Field(
        default=True, description="decode all images at the start; false: read them for each batch, see loader_workers"
    )


class ImageFiles(Dataset[tuple[Tensor, int]]):
    """Image files as (uint8 [1 or 3, size, size], class), decoded at each access."""

    def __init__(
        self,
        paths: list[Path],
        labels: list[int],
        size: int,
        grayscale: bool,
        white: float | None = None,
        background: Background | None = None,
    ) -> None:
        self.paths, self.targets = paths, labels
        self._size, self._mode = size, "L" if grayscale else "RGB"
        self._white = white
        self._background = background

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        path = self.paths[index]
        pixels = read_image(path, self._mode, _NEEDED_BY, self._size, white=self._white, background=self._background)
        image = torch.from_numpy(pixels).view(self._size, self._size, -1).permute(2, 0, 1).contiguous()
        return image, self.targets[index]


@dataclass
class _Split:
    """The images in a folder that has one subfolder for each class.

    Attributes:
        classes: the names of the classes.
        paths, labels: the file and the class of each image.
        loose: images that are in no subfolder.
        others, hidden: see `Listing`.
    """

    classes: list[str]
    paths: list[Path]
    labels: list[int]
    loose: list[Path]
    others: list[Path]
    hidden: list[Path]


@DATA.register(ImageFolderConfig)
def image_folder(config: ImageFolderConfig) -> RawData:
    """Read a folder of images; the classes are the folder names in alphabetical order.

    Raises:
        UserError: folders are missing or empty, or the test set has other classes than the training set.
    """
    root = Path(config.root).expanduser()
    train_folder, test_folder = _split_folders(root, config.test_root)
    splits = [_list_split(train_folder)]
    classes = splits[0].classes
    if len(classes) < 2:
        raise UserError(
            f"data.root: {root} has only the class {classes[0]!r}, expected at least two folders with images; if they"
            " are in that folder, set data.root to it"
        )
    if test_folder is not None:
        splits.append(_list_split(test_folder, classes))
    paths = [path for split in splits for path in split.paths]
    brightest = brightest_deep_pixel(paths[:: -(-len(paths) // _IMAGES_INSPECTED)], _NEEDED_BY)
    white = config.white
    if white is None and brightest is not None:
        white = usual_white(brightest)

    sources = [_source(split, config, white) for split in splits]
    if test_folder is None:
        test_size = max(1, round(config.test_fraction * len(paths)))
        sources = [sources[0].subset(part) for part in stratified_split(splits[0].labels, test_size, config.split_seed)]
    train, test = sources

    read = [
        f"{train_folder}: {counted(len(splits[0].paths), 'image')}, {len(classes):,} classes ({listed(classes)})",
        f"held out: {len(test):,} {'of them' if test_folder is None else f'in {test_folder}'}",
    ]
    if brightest is not None:
        read.append(f"white is {white:g} in images of more than 8 bits")
    unused = [] if train_folder == root else sorted(set(subfolders(root)) - {train_folder, test_folder})
    summary = summary_line(read, _skipped(splits, unused))
    warnings = _doubts(train_folder, splits)
    if config.white is None and brightest is not None and 16 * brightest < usual_white(brightest):
        warnings.append(
            f"the brightest pixel found is {brightest:g} of {white:g}, so the images are nearly black; set data.white"
        )
    if config.in_memory:
        train, test = TensorSource(*train[:]), TensorSource(*test[:])  # type: ignore[assignment]
    return RawData(train, test, len(classes), summary=summary, warnings=warnings, class_names=classes)


def _split_folders(root: Path, test_root: str | None) -> tuple[Path, Path | None]:
    if not root.is_dir():
        raise UserError(
            f"data.root: found no folder {root}, expected one with train/ and test/, or with a folder a class"
        )
    train_folder, test_folder = find_splits(root)
    if test_root is not None:
        test_folder = Path(test_root).expanduser()
        if not test_folder.is_dir():
            raise UserError(f"data.test_root: found no folder {test_folder}, expected one with a folder for each class")
    return train_folder, test_folder


def _list_split(folder: Path, classes: list[str] | None = None) -> _Split:
    """List the images of a split.

    Args:
        classes: allowed names; by default those of the subfolders.
    """
    folders = subfolders(folder)
    if not folders:
        fix = "" if classes is None else "; to hold out training images instead, set data.root to their folder"
        raise UserError(f"data.root: {folder} has no folders, expected one for each class{fix}")
    split = _Split(classes or [one.name for one in folders], [], [], [], [], [])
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
        split.paths += listing.files
        split.labels += [label] * len(listing.files)
        split.others += listing.others
        split.hidden += listing.hidden
    return split


def _class_number(folder: Path, classes: list[str]) -> int:
    if folder.name in classes:
        return classes.index(folder.name)
    folded = [_folded(name) for name in classes]
    if folded.count(_folded(folder.name)) != 1:
        raise UserError(
            f"{folder}: class {folder.name!r} is not among those of train/{suggestion(folder.name, classes)}"
        )
    return folded.index(_folded(folder.name))


def _folded(name: str) -> str:
    """Return a name in lower case, and with composed accents, because macOS stores them as separate characters."""
    return unicodedata.normalize("NFC", name).casefold()


def _source(split: _Split, config: ImageFolderConfig, white: float | None) -> DatasetSource:
    files = ImageFiles(split.paths, split.labels, config.size, config.grayscale, white, config.background)
    return DatasetSource(files, torch.tensor(split.labels))


def _skipped(splits: list[_Split], unused: list[Path]) -> list[str]:
    skipped = [f"{folder.name}/ (neither for training nor held out)" for folder in unused]
    if loose := sum(len(split.loose) for split in splits):
        skipped.append(f"{counted(loose, 'image')} outside the folders of the classes")
    others = [path for split in splits for path in split.others]
    return skipped + skipped_files(others, [path for split in splits for path in split.hidden])


def _doubts(train_folder: Path, splits: list[_Split]) -> list[str]:
    doubts = []
    classes = splits[0].classes
    if look_like_splits([train_folder / name for name in classes]):
        doubts.append(
            f"the classes {listed(classes)} hold folders of the same names; if those are the classes, set data.root to"
            " the folder for training and data.test_root to the held-out one"
        )
    first_spelling: dict[str, str] = {}
    for name in classes:
        if (other := first_spelling.setdefault(_folded(name), name)) != name:
            doubts.append(f"the classes {other!r} and {name!r} differ only in case; if they are one, join the folders")
    if unread := sorted(path for split in splits for path in split.others if path.suffix.lower() in _UNREAD_IMAGES):
        doubts.append(f"skipped {counted(len(unread), 'image')} in formats such as {unread[0]}; convert them to PNG")
    return doubts
