"""Detects the training, validation and test folders of an image dataset."""

import unicodedata
from collections.abc import Sequence
from pathlib import Path

from gosgd.trainers.data.files import split_names
from gosgd.trainers.data.files.folder_listing import is_hidden
from gosgd.trainers.data.images.image_files import IMAGE_SUFFIXES
from gosgd.trainers.data.summary_line import name_list
from gosgd.utils.errors import UserError, suggestion

_UNLABELLED_FOLDER_NAMES = {
    *split_names.TEST,
    *split_names.VALIDATION,
    "pred",
    "predict",
    "prediction",
    "unlabeled",
    "unlabelled",
}


def subfolders(folder: Path) -> list[Path]:
    """Return the folders directly in a folder, sorted by name and without hidden ones."""
    return sorted(entry for entry in folder.iterdir() if entry.is_dir() and not is_hidden(entry))


def find_splits(root: Path) -> tuple[Path, Path | None]:
    """Return (training folder, test or validation folder). The latter is None if none has class subfolders."""
    folders = subfolders(root)
    train_dirs = _match_folders(folders, split_names.TRAINING)
    held_out_dirs = _match_folders(folders, split_names.TEST) + _match_folders(folders, split_names.VALIDATION)
    if not train_dirs:
        inner_root = skip_wrapper_folders(root)
        return (root, None) if inner_root == root else find_splits(inner_root)
    if len(folders) == 1:
        return skip_wrapper_folders(train_dirs[0]), None
    if not held_out_dirs:
        if _siblings_are_unlabelled(train_dirs[0], folders):
            return skip_wrapper_folders(train_dirs[0]), None
        if root / "train" in folders:
            raise UserError(
                f"data.root: {root} has train/ but no test/ or val/; set data.root to {root / 'train'} and, if you have"
                " held-out images, data.test_root to their folder. If 'train' is a class name, rename its folder"
            )
        return root, None  # with no test folder beside it, a folder named Train/ is probably a class (railway trains)
    if len(train_dirs) > 1 and train_dirs[0].name != "train":
        raise UserError(
            f"data.root: {root} has {name_list([folder.name for folder in train_dirs])}, expected one folder for"
            " training; set data.root to the training folder and data.test_root to the folder of held-out images"
        )
    train_folder = skip_wrapper_folders(train_dirs[0])
    classes = [folder.name for folder in subfolders(train_folder)]
    held_out_dirs.sort(key=lambda folder: folder.name not in ("test", "val"))
    candidates = (skip_wrapper_folders(folder, classes) for folder in held_out_dirs)
    return train_folder, next((folder for folder in candidates if _has_classes(folder, classes)), None)


def labelled_splits(root: Path) -> tuple[Path, Path]:
    """Return the (training, held-out) image folders when labels come from a CSV file. Both default to `root`."""
    folders = subfolders(root)

    def first_match(*names: str) -> Path:
        return next(
            (folder for name in names for folder in folders if name in split_names.split_into_words(folder.name)), root
        )

    train_dir, test_dir = first_match(*split_names.TRAINING), first_match(*split_names.VALIDATION, *split_names.TEST)
    return (root, root) if root in (train_dir, test_dir) else (train_dir, test_dir)


def find_validation(root: Path, train_folder: Path, test_folder: Path | None) -> Path | None:
    """Return a folder such as val/ beside the training folder, if it has classes and is not the test folder."""
    if skip_wrapper_folders(root) == train_folder or test_folder is None:
        return None
    classes = [folder.name for folder in subfolders(train_folder)]
    for candidate in _match_folders(subfolders(skip_wrapper_folders(root)), split_names.VALIDATION):
        folder = skip_wrapper_folders(candidate, classes)
        if _has_classes(folder, classes) and not folder.samefile(test_folder) and not folder.samefile(train_folder):
            return folder
    return None


def find_held_out_folders(root: Path) -> tuple[list[Path], list[Path]]:
    """Return (validation folders, test folders) judged by name alone, even if they have no class subfolders."""
    folders = subfolders(skip_wrapper_folders(root))
    return _match_folders(folders, split_names.VALIDATION), _match_folders(folders, split_names.TEST)


def skip_wrapper_folders(folder: Path, classes: Sequence[str] = ()) -> Path:
    """Descend while a folder has just one subfolder that holds more folders, like data/data/ after unzipping.

    Args:
        classes: class names. Folders with these names are not entered, because a test set may have only one class.
    """
    class_names = {normalize_name(name) for name in classes}
    while len(children := subfolders(folder)) == 1 and _holds_only_folders(children[0]):
        # Following a symlink to an ancestor would loop forever.
        if normalize_name(children[0].name) in class_names or folder.resolve().is_relative_to(children[0].resolve()):
            break
        folder = children[0]
    return folder


def has_several_classes(folder: Path) -> bool:
    """Return whether a folder has at least two subfolders, looking through redundant nesting such as data/data/."""
    return len(subfolders(skip_wrapper_folders(folder))) > 1


def normalize_name(name: str) -> str:
    """Casefold and NFC-normalize a name, because macOS stores accents as separate characters."""
    return unicodedata.normalize("NFC", name).casefold()


def _has_classes(folder: Path, classes: Sequence[str]) -> bool:
    """Return whether a folder has class subfolders. A single subfolder counts only if it is named like a class."""
    children = subfolders(folder)
    if len(children) != 1:
        return bool(children)
    # Accept near matches, so that a misspelt class folder is reported later instead of being silently ignored.
    return bool(suggestion(normalize_name(children[0].name), map(normalize_name, classes)))


def _siblings_are_unlabelled(train_folder: Path, folders: Sequence[Path]) -> bool:
    """Return whether `train_folder` has class subfolders and all its siblings are unlabelled sets, such as test1/."""
    siblings = [folder for folder in folders if folder != train_folder]
    return _holds_only_folders(train_folder) and all(
        _UNLABELLED_FOLDER_NAMES.intersection(split_names.split_into_words(folder.name))
        and not has_several_classes(folder)
        for folder in siblings
    )


def _match_folders(folders: Sequence[Path], keywords: Sequence[str]) -> list[Path]:
    """Return the folders named after one of `keywords`, such as `train`, in the order of `keywords`.

    If there are none, return the folders whose names contain a keyword, such as seg_train/. These must hold subfolders
    and no images, to rule out a class folder such as freight_train/.
    """
    exact_matches = [folder for word in keywords for folder in reversed(folders) if folder.name.lower() == word]
    partial_matches = [folder for folder in folders if set(keywords) & set(split_names.split_into_words(folder.name))]
    return exact_matches or [folder for folder in partial_matches if _holds_only_folders(folder)]


def _holds_only_folders(folder: Path) -> bool:
    has_images = any(entry.suffix.lower() in IMAGE_SUFFIXES and not is_hidden(entry) for entry in folder.iterdir())
    return not has_images and bool(subfolders(folder))


def look_like_splits(folders: Sequence[Path]) -> bool:
    """Return whether `folders` share subfolder names, which suggests that they are train/test splits, not classes."""
    if not all(map(_holds_only_folders, folders)):
        return False
    children = [{entry.name for entry in subfolders(folder)} for folder in folders]
    return len(set.intersection(*children)) > 1
