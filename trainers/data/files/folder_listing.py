"""Lists the files of a data folder, separating out hidden and system files."""

import glob
import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from gosgd.trainers.data.summary_line import pluralize

_SYSTEM_FILE_NAMES = {
    "__macosx",
    "__pycache__",
    "@eadir",
    "$recycle.bin",
    "desktop.ini",
    "lost+found",
    "system volume information",
    "thumbs.db",
}
_MAX_SUFFIXES_SHOWN = 4


@dataclass(frozen=True)
class Listing:
    """The content of a folder and its subfolders."""

    files: list[Path]  # files with a requested suffix, sorted by path
    others: list[Path]  # files with any other suffix
    hidden: list[Path]  # hidden and system files and folders


def is_hidden(path: Path) -> bool:
    return path.name.startswith(".") or path.name.lower() in _SYSTEM_FILE_NAMES


def expand_glob(pattern: Path) -> list[Path]:
    """Return the sorted files and folders that match a path or glob pattern."""
    if pattern.is_file() or pattern.is_dir():  # an existing name may contain glob characters such as brackets
        return [pattern]
    return sorted(map(Path, glob.glob(str(pattern), recursive=True)))  # noqa: PTH207 (it may be absolute)


def list_folder(folder: Path, suffixes: Sequence[str]) -> Listing:
    """List a folder with its subfolders. `suffixes` are in lower case and match any case."""
    listing = Listing([], [], [])
    for path in sorted(walk(folder), key=lambda path: path.parts):  # several times faster than comparing Paths
        if is_hidden(path):
            listing.hidden.append(path)
        elif path.suffix.lower() in suffixes:
            listing.files.append(path)
        else:
            listing.others.append(path)
    return listing


def walk(folder: Path, markers: Collection[str] = ()) -> Iterator[Path]:
    """Yield all files recursively, following symlinks. Hidden folders are yielded but not entered.

    Args:
        markers: a folder is left out if it has a file with one of these names.
    """
    pending_folders = [folder]
    visited_dirs = set()
    while pending_folders:
        for directory, folders, file_names in os.walk(pending_folders.pop(0)):
            real_path = Path(directory).resolve()
            if real_path in visited_dirs or any(marker in file_names for marker in markers):
                folders.clear()
                continue
            visited_dirs.add(real_path)
            hidden_folders = [name for name in folders if is_hidden(Path(name))]
            folders[:] = sorted(name for name in folders if name not in hidden_folders)
            # Visit symlinks last, so that a folder reachable both ways is listed under its real path. Skip links to
            # a parent of `folder`, which would add unrelated files.
            links = [Path(directory, name) for name in folders if Path(directory, name).is_symlink()]
            pending_folders += [link for link in links if not folder.resolve().is_relative_to(link.resolve())]
            yield from map(Path(directory).joinpath, file_names + hidden_folders)


def skipped_files(others: Sequence[Path], hidden: Sequence[Path]) -> list[str]:
    """Describe the skipped files of other types and the hidden files, for the printed dataset summary."""
    descriptions = []
    if others:
        suffixes = sorted({path.suffix.lower() or "no suffix" for path in others})
        if len(suffixes) > _MAX_SUFFIXES_SHOWN:
            suffixes = [*suffixes[:_MAX_SUFFIXES_SHOWN], "..."]
        descriptions.append(f"{pluralize(len(others), 'file')} of another type ({', '.join(suffixes)})")
    if hidden:
        descriptions.append(pluralize(len(hidden), "hidden or system file"))
    return descriptions
