"""Recognition of the folders with the training images and the held-out images."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from gosgd.configs.support.errors import UserError
from gosgd.trainers.data.files import split_names
from gosgd.trainers.data.files.folder_listing import is_hidden
from gosgd.trainers.data.images.image_files import SUFFIXES
from gosgd.trainers.data.summary_line import listed


def subfolders(folder: Path) -> list[Path]:
    """Return the folders directly in a folder, sorted by name and without hidden ones."""
    return sorted(entry for entry in folder.iterdir() if entry.is_dir() and not is_hidden(entry))


def find_splits(root: Path) -> tuple[Path, Path | None]:
    """Return the folder with the classes for training, and the one for testing if there is one.

    Raises:
        UserError: the names of the folders are ambiguous.
    """
    folders = subfolders(root)
    training = _named(folders, split_names.TRAINING)
    held_out = _named(folders, split_names.TEST) + _named(folders, split_names.VALIDATION)
    if not training:
        return root, None
    if len(folders) == 1:
        return training[0], None
    if not held_out:
        if root / "train" in folders:
            raise UserError(
                f"data.root: {root} has train/ but no test/ or val/ beside it; set data.root to {root / 'train'}, and"
                " data.test_root if there are held-out images; if train is a class, rename its folder"
            )
        return root, None  # Train/ is a class beside Car/ and Bus/
    if len(training) > 1 and training[0].name != "train":
        raise UserError(
            f"data.root: {root} has {listed([folder.name for folder in training])}, expected one folder for training;"
            " set data.root to it, and data.test_root to the held-out one"
        )
    # The test images of competitions have no classes.
    held_out.sort(key=lambda folder: (not subfolders(folder), folder.name not in ("test", "val")))
    return training[0], held_out[0]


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
