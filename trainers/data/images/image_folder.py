"""Images with one folder for each class: root/train/CLASS/ and root/test/CLASS/, or only root/CLASS/."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import torch

from gosgd.configs.schema_base import Field
from gosgd.configs.support.errors import UserError, suggestion
from gosgd.trainers.data.base import DATA, ImageConfig
from gosgd.trainers.data.files.folder_listing import is_hidden, list_folder, skipped_files
from gosgd.trainers.data.images.image_dataset import NEEDED_BY, ImageFiles
from gosgd.trainers.data.images.image_files import SUFFIXES, Background, brightest_deep_pixel, usual_white
from gosgd.trainers.data.images.image_splits import (
    entered,
    find_splits,
    find_validation,
    folded,
    has_several_classes,
    look_like_splits,
    subfolders,
)
from gosgd.trainers.data.preprocessing import ImageFormat
from gosgd.trainers.data.sampling.samples import DatasetSource, RawData, Source, TensorSource
from gosgd.trainers.data.sampling.stratified_split import stratified_split
from gosgd.trainers.data.summary_line import counted, listed, summary_line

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
        default=0.2, gt=0, lt=1, description="fraction of each class for testing if there is no test/"
    )
    split_seed: int = Field(default=0, ge=0, lt=2**32, description="determines the test images if there is no test/")
    in_memory: bool = Field(
        default=True, description="decode all images at the start; false: read them for each batch, see loader_workers"
    )


@dataclass
class _Split:
    """The images in a folder that has one subfolder for each class.

    Attributes:
        classes: the names of the classes.
        paths, labels: the file and the class of each image.
        loose: images that are in no subfolder.
        others, hidden: see `Listing`.
        unreadable: for each file that is skipped because it is no complete image, its path and the cause.
    """

    classes: list[str]
    paths: list[Path]
    labels: list[int]
    loose: list[Path]
    others: list[Path]
    hidden: list[Path]
    unreadable: list[str] = field(default_factory=list)


@DATA.register(ImageFolderConfig)
def image_folder(config: ImageFolderConfig, classes: list[str] | None = None) -> RawData:
    """Read a folder of images; the classes are the folder names in alphabetical order.

    Args:
        classes: those of a trained model, in place of the folder names.

    Raises:
        UserError: folders are missing or empty, or the test set has other classes than the training set.
    """
    root = Path(config.root).expanduser()
    train_folder, test_folder = _split_folders(root, config.test_root)
    validation = find_validation(root, train_folder, test_folder) if config.held_out == "validation" else None
    test_folder = validation or test_folder
    splits = [_list_split(train_folder, classes)]
    classes = splits[0].classes
    if len(classes) < 2:
        raise UserError(
            f"data.root: {root} has only the class {classes[0]!r}, expected at least two folders with images; if they"
            " are in that folder, set data.root to it"
        )
    if test_folder is not None:
        splits.append(_list_split(test_folder, classes))
    paths = [path for split in splits for path in split.paths]
    brightest = brightest_deep_pixel(paths[:: _stride(len(paths))], NEEDED_BY)
    white = config.white
    if white is None and brightest is not None:
        white = usual_white(brightest)

    form = ImageFormat(size=config.size, grayscale=config.grayscale, white=white, background=config.background)
    sources = [_source(split, config, form) for split in splits]
    if test_folder is None:
        test_size = max(1, round(config.test_fraction * len(sources[0])))
        sources = [sources[0].subset(part) for part in stratified_split(splits[0].labels, test_size, config.split_seed)]
    train, test = sources

    read = [
        f"{train_folder}: {counted(len(splits[0].paths), 'image')}, {len(classes):,} classes ({listed(classes)})",
        f"held out: {len(test):,} {'of them' if test_folder is None else f'in {test_folder}'}",
    ]
    if brightest is not None:
        read.append(f"white is {white:g} in images of more than 8 bits")
    summary = summary_line(read, _unused_folders(root, train_folder, test_folder) + _skipped(splits))
    warnings = _doubts(train_folder, splits)
    if config.white is None and brightest is not None and 16 * brightest < usual_white(brightest):
        warnings.append(
            f"the brightest pixel found is {brightest:g} of {white:g}, so the images are nearly black; set data.white"
        )
    return RawData(
        train,
        test,
        len(classes),
        summary=summary,
        warnings=warnings,
        class_names=classes,
        images=form,
        is_validation=bool(validation),
    )


def images_for_model(config: ImageFolderConfig, form: ImageFormat, classes: list[str]) -> RawData:
    """Read the held-out images for a trained model. The others are read only if they are needed to find these."""
    form = form.model_copy(update={"white": config.white or form.white, "background": config.background})
    folder = None
    if config.held_out == "test" and config.test_root is not None:
        folder = _named_test_folder(config.test_root, classes)
    elif config.held_out == "test":
        _, folder = _split_folders(Path(config.root).expanduser(), None)
    if folder is None:
        return image_folder(config.model_copy(update=dict(form)), classes)
    split = _list_split(folder, classes)
    images = _source(split, config, form)
    summary = summary_line([f"{folder}: {counted(len(images), 'image')}"], _skipped([split]))
    return RawData(images, images, len(classes), summary=summary, warnings=_doubts(folder, [split]))


def _named_test_folder(test_root: str, classes: list[str]) -> Path:
    folder = Path(test_root).expanduser()
    if not folder.is_dir():
        raise UserError(f"data.test_root: found no folder {folder}, expected one with a folder for each class")
    return entered(folder, classes)


def _split_folders(root: Path, test_root: str | None) -> tuple[Path, Path | None]:
    if not root.is_dir():
        raise UserError(
            f"data.root: found no folder {root}, expected one with train/ and test/, or with a folder a class"
        )
    train_folder, test_folder = find_splits(root)
    if test_root is not None:
        test_folder = _named_test_folder(test_root, [folder.name for folder in subfolders(train_folder)])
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
    names = [folded(name) for name in classes]
    if names.count(folded(folder.name)) != 1:
        raise UserError(
            f"{folder}: class {folder.name!r} is not among those of train/{suggestion(folder.name, classes)}"
        )
    return names.index(folded(folder.name))


def _source(split: _Split, config: ImageFolderConfig, form: ImageFormat) -> Source:
    """Return the images of a split, and move those that cannot be read to `split.unreadable`.

    Raises:
        UserError: no image of a class can be read.
    """
    files = ImageFiles(split.paths, split.labels, form)
    if config.in_memory:
        pixels, unreadable = files.decode_all()
    else:
        unreadable = files.find_unreadable(range(0, len(files), _stride(len(files))))
    kept = [at for at in range(len(files)) if at not in unreadable]
    if lost := set(split.labels) - {split.labels[at] for at in kept}:
        first = unreadable[split.labels.index(min(lost))]
        raise UserError(f"the class {split.classes[min(lost)]!r} has no image that can be read; {first}")
    split.unreadable = [unreadable[at] for at in sorted(unreadable)]
    split.paths = [split.paths[at] for at in kept]
    split.labels = [split.labels[at] for at in kept]
    if config.in_memory:
        return TensorSource(pixels, torch.tensor(split.labels))
    files = ImageFiles(split.paths, split.labels, form)
    return DatasetSource(files, torch.tensor(split.labels))


def _stride(images: int) -> int:
    """Return the distance between the images that are inspected at the start."""
    return -(-images // _IMAGES_INSPECTED)


def _unused_folders(root: Path, train_folder: Path, test_folder: Path | None) -> list[str]:
    """Describe the folders beside the splits that are not read."""
    root = entered(root)
    if train_folder == root:
        return []
    used = [folder for folder in (train_folder, test_folder) if folder is not None]
    described = []
    for folder in subfolders(root):
        if not any(one.is_relative_to(folder) for one in used):
            reason = "neither for training nor held out" if has_several_classes(folder) else "no classes"
            described.append(f"{folder.name}/ ({reason})")
    return described


def _skipped(splits: list[_Split]) -> list[str]:
    skipped = []
    if unreadable := sum(len(split.unreadable) for split in splits):
        skipped.append(counted(unreadable, "damaged image"))
    if loose := sum(len(split.loose) for split in splits):
        skipped.append(f"{counted(loose, 'image')} outside the folders of the classes")
    others = [path for split in splits for path in split.others]
    return skipped + skipped_files(others, [path for split in splits for path in split.hidden])


def _doubts(train_folder: Path, splits: list[_Split]) -> list[str]:
    doubts = []
    if unreadable := [problem for split in splits for problem in split.unreadable]:
        doubts.append(f"skipped {counted(len(unreadable), 'damaged image')}; the first is {unreadable[0]}")
    classes = splits[0].classes
    if len(folders := subfolders(train_folder)) > 1 and look_like_splits(folders):
        doubts.append(
            f"the classes {listed(classes)} hold folders of the same names; if those are the classes, set data.root to"
            " the folder for training and data.test_root to the held-out one"
        )
    first_spelling: dict[str, str] = {}
    for name in classes:
        if (other := first_spelling.setdefault(folded(name), name)) != name:
            doubts.append(f"the classes {other!r} and {name!r} differ only in case; if they are one, join the folders")
    if unread := sorted(path for split in splits for path in split.others if path.suffix.lower() in _UNREAD_IMAGES):
        doubts.append(f"skipped {counted(len(unread), 'image')} in formats such as {unread[0]}; convert them to PNG")
    return doubts
