"""Recognition of the folders with the training images and the held-out images."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from pathlib import Path

from gosgd.trainers.data.files import split_names
from gosgd.trainers.data.files.folder_listing import is_hidden
from gosgd.trainers.data.images.image_files import SUFFIXES
from gosgd.trainers.data.summary_line import listed
from gosgd.utils.errors import UserError, suggestion

_TO_PREDICT = {*split_names.TEST, *split_names.VALIDATION, "pred", "predict", "prediction", "unlabeled", "unlabelled"}


def subfolders(folder: Path) -> list[Path]:
    """Return the folders directly in a folder, sorted by name and without hidden ones."""
    return sorted(entry for entry in folder.iterdir() if entry.is_dir() and not is_hidden(entry))


def find_splits(root: Path) -> tuple[Path, Path | None]:
    """Return the folder with the classes for training, and the held-out one if there is one that has classes.

    Raises:
        UserError: the names of the folders are ambiguous.
    """
    folders = subfolders(root)
    training = _named(folders, split_names.TRAINING)
    held_out = _named(folders, split_names.TEST) + _named(folders, split_names.VALIDATION)
    if not training:
        inner = entered(root)
        return (root, None) if inner == root else find_splits(inner)
    if len(folders) == 1:
        return entered(training[0]), None
    if not held_out:
        if _has_only_images_to_predict_beside(training[0], folders):
            return entered(training[0]), None
        if root / "train" in folders:
            raise UserError(
                f"data.root: {root} has train/ but no test/ or val/; set data.root to {root / 'train'} and, if you have"
                " held-out images, data.test_root to their folder. If 'train' is a class name, rename its folder"
            )
        return root, None  # Train/ is a class beside Car/ and Bus/
    if len(training) > 1 and training[0].name != "train":
        raise UserError(
            f"data.root: {root} has {listed([folder.name for folder in training])}, expected one folder for training;"
            " set data.root to the training folder and data.test_root to the folder of held-out images"
        )
    train_folder = entered(training[0])
    classes = [folder.name for folder in subfolders(train_folder)]
    held_out.sort(key=lambda folder: folder.name not in ("test", "val"))
    candidates = (entered(folder, classes) for folder in held_out)
    return train_folder, next((folder for folder in candidates if _has_classes(folder, classes)), None)


def labelled_splits(root: Path) -> tuple[Path, Path]:
    """Return the folders with the images of the training and the held-out label file. Both default to `root`."""
    folders = subfolders(root)

    def first(*names: str) -> Path:
        return next((one for name in names for one in folders if name in split_names.words(one.name)), root)

    training, held_out = first(*split_names.TRAINING), first(*split_names.VALIDATION, *split_names.TEST)
    return (root, root) if root in (training, held_out) else (training, held_out)


def find_validation(root: Path, train_folder: Path, test_folder: Path | None) -> Path | None:
    """Return a folder such as val/ beside the training folder, if it has classes and is not the test folder."""
    if entered(root) == train_folder or test_folder is None:
        return None
    classes = [folder.name for folder in subfolders(train_folder)]
    for named in _named(subfolders(entered(root)), split_names.VALIDATION):
        folder = entered(named, classes)
        if _has_classes(folder, classes) and not folder.samefile(test_folder) and not folder.samefile(train_folder):
            return folder
    return None


def named_held_out(root: Path) -> tuple[list[Path], list[Path]]:
    """Return the folders with names such as val/, and those with names such as test/, also if they have no classes."""
    folders = subfolders(entered(root))
    return _named(folders, split_names.VALIDATION), _named(folders, split_names.TEST)


def entered(folder: Path, classes: Sequence[str] = ()) -> Path:
    """Return the innermost of folders that hold only one folder, as unpacked archives do: seg_train/seg_train/.

    Args:
        classes: the folders of these names are not entered, because a held-out folder may have only one class.
    """
    known = {normalize_name(name) for name in classes}
    while len(inner := subfolders(folder)) == 1 and _holds_only_folders(inner[0]):
        if normalize_name(inner[0].name) in known or folder.resolve().is_relative_to(
            inner[0].resolve()
        ):  # a link upwards
            break
        folder = inner[0]
    return folder


def has_several_classes(folder: Path) -> bool:
    """Return whether a folder, or the only one inside it, holds several folders."""
    return len(subfolders(entered(folder))) > 1


def normalize_name(name: str) -> str:
    """Return a name in lower case, and with composed accents, because macOS stores them as separate characters."""
    return unicodedata.normalize("NFC", name).casefold()


def _has_classes(folder: Path, classes: Sequence[str]) -> bool:
    """Return whether held-out images have classes. Those of competitions have no folder, or one such as unknown/."""
    inner = subfolders(folder)
    if len(inner) != 1:
        return bool(inner)
    return bool(
        suggestion(normalize_name(inner[0].name), map(normalize_name, classes))
    )  # a misspelt class must cause an error


def _has_only_images_to_predict_beside(training: Path, folders: Sequence[Path]) -> bool:
    """Return whether a folder holds classes, and all others are named like test1/ or unlabeled/ and hold none."""
    others = [folder for folder in folders if folder != training]
    return _holds_only_folders(training) and all(
        _TO_PREDICT.intersection(split_names.words(folder.name)) and not has_several_classes(folder)
        for folder in others
    )


def _named(folders: Sequence[Path], words: Sequence[str]) -> list[Path]:
    """Return the folders that are named by one of the words, in the order of the words.

    A longer name, such as seg_train, counts only if the folder holds classes, because freight_train is a class itself.
    """
    exact = [folder for word in words for folder in reversed(folders) if folder.name.lower() == word]
    longer = [folder for folder in folders if set(words) & set(split_names.words(folder.name))]
    return exact or [folder for folder in longer if _holds_only_folders(folder)]


def _holds_only_folders(folder: Path) -> bool:
    has_images = any(entry.suffix.lower() in SUFFIXES and not is_hidden(entry) for entry in folder.iterdir())
    return not has_images and bool(subfolders(folder))


def look_like_splits(folders: Sequence[Path]) -> bool:
    """Return whether folders that are taken for classes all hold the same folders, as splits do."""
    if not all(map(_holds_only_folders, folders)):
        return False
    inner = [{entry.name for entry in subfolders(folder)} for folder in folders]
    return len(set.intersection(*inner)) > 1
