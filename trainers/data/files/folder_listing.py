"""The files of a user's folder, without those that operating systems and tools leave behind."""

from __future__ import annotations

import glob
import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from gosgd.trainers.data.summary_line import counted

_LEFT_BY_SYSTEMS = {
    "__macosx",
    "__pycache__",
    "@eadir",
    "$recycle.bin",
    "desktop.ini",
    "lost+found",
    "system volume information",
    "thumbs.db",
}
_SUFFIXES_SHOWN = 4


@dataclass(frozen=True)
class Listing:
    """The content of a folder and its subfolders.

    Attributes:
        files: the files with one of the wanted suffixes, sorted by path.
        others: the files with other suffixes.
        hidden: hidden files and folders, and those of operating systems.
    """

    files: list[Path]
    others: list[Path]
    hidden: list[Path]


def is_hidden(path: Path) -> bool:
    """Return whether a file or folder is hidden, or belongs to an operating system."""
    return path.name.startswith(".") or path.name.lower() in _LEFT_BY_SYSTEMS


def matches(pattern: Path) -> list[Path]:
    """Return the files and folders that a path or pattern names, sorted by path."""
    if pattern.is_file() or pattern.is_dir():  # its name may contain brackets
        return [pattern]
    return sorted(map(Path, glob.glob(str(pattern), recursive=True)))  # noqa: PTH207 (it may be absolute)


def list_folder(folder: Path, suffixes: Sequence[str]) -> Listing:
    """List a folder with its subfolders. `suffixes` are in lower case and match any case."""
    listing = Listing([], [], [])
    for path in sorted(walk(folder), key=lambda path: path.parts):  # the same order, but several times as fast
        if is_hidden(path):
            listing.hidden.append(path)
        elif path.suffix.lower() in suffixes:
            listing.files.append(path)
        else:
            listing.others.append(path)
    return listing


def walk(folder: Path, markers: Collection[str] = ()) -> Iterator[Path]:
    """Return all files, also those in linked folders, and the hidden folders without their content.

    Args:
        markers: a folder is left out if it has a file with one of these names.
    """
    waiting = [folder]
    visited = set()
    while waiting:
        for place, folders, names in os.walk(waiting.pop(0)):
            real = Path(place).resolve()
            if real in visited or any(marker in names for marker in markers):
                folders.clear()
                continue
            visited.add(real)
            hidden = [name for name in folders if is_hidden(Path(name))]
            folders[:] = sorted(name for name in folders if name not in hidden)
            # Links come last, so that a folder is read under its own name. A link to a parent would add its siblings.
            links = [Path(place, name) for name in folders if Path(place, name).is_symlink()]
            waiting += [link for link in links if not folder.resolve().is_relative_to(link.resolve())]
            yield from map(Path(place).joinpath, names + hidden)


def skipped_files(others: Sequence[Path], hidden: Sequence[Path]) -> list[str]:
    """Describe the files of a `Listing` that are not read, for `Data.summary`."""
    skipped = []
    if others:
        suffixes = sorted({path.suffix.lower() or "no suffix" for path in others})
        if len(suffixes) > _SUFFIXES_SHOWN:
            suffixes = [*suffixes[:_SUFFIXES_SHOWN], "..."]
        skipped.append(f"{counted(len(others), 'file')} of another type ({', '.join(suffixes)})")
    if hidden:
        skipped.append(counted(len(hidden), "hidden or system file"))
    return skipped
