"""The files of a user's folder, without those that operating systems and tools leave behind."""

from __future__ import annotations

import os
from collections.abc import Sequence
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


def list_folder(folder: Path, suffixes: Sequence[str]) -> Listing:
    """List a folder with its subfolders, also those that are links. `suffixes` are in lower case and match any case."""
    files: list[Path] = []
    hidden: list[Path] = []
    followed = [folder.resolve()]
    for place, subfolders, names in os.walk(folder, followlinks=True):
        entered = []
        for path in (Path(place, name) for name in sorted(subfolders)):
            if is_hidden(path):
                hidden.append(path)
            elif not path.is_symlink():
                entered.append(path.name)
            elif not any(_overlap(path.resolve(), other) for other in followed):  # it would repeat files
                followed.append(path.resolve())
                entered.append(path.name)
        subfolders[:] = entered
        for path in (Path(place, name) for name in names):
            (hidden if is_hidden(path) else files).append(path)
    wanted = sorted(path for path in files if path.suffix.lower() in suffixes)
    return Listing(wanted, [path for path in files if path.suffix.lower() not in suffixes], hidden)


def _overlap(first: Path, second: Path) -> bool:
    return first.is_relative_to(second) or second.is_relative_to(first)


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
