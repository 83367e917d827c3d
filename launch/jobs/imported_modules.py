"""Finds the modules that a user's code imports. It reads the source, and runs none of it."""

from __future__ import annotations

import ast
import functools
import importlib.util
import os
import re
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Protocol

from gosgd_old_names import OldNames

_OF_LIBRARIES = ("site-packages", "dist-packages")
_MOST_PARSED_FILES = 50
_MENTION = re.compile(rb"gosgd|gossip")


class ScriptCommand(Protocol):
    """A script or module with its command-line arguments."""

    @property
    def path(self) -> str: ...

    @property
    def is_module(self) -> bool: ...

    @property
    def arguments(self) -> tuple[str, ...]: ...


def imported_names(tree: ast.AST, package: Sequence[str]) -> list[str]:
    """Return the absolute names that a module of a package may import. Some of them are attributes, not modules."""
    imported = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            parent = package[: len(package) + 1 - node.level] if node.level else []
            imported += [".".join(filter(None, [*parent, node.module, alias.name])) for alias in node.names]
    return imported


def module_files(folder: Path, name: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the files in a folder that the import of a name runs: the path from the folder, and the file's package."""
    parts = name.split(".")
    for length in range(1, len(parts) + 1):
        stem = "/".join(parts[:length])
        for file, package in ((f"{stem}/__init__.py", parts[:length]), (f"{stem}.py", parts[: length - 1])):
            if (folder / file).is_file():
                yield file, package


def users_folders(name: str) -> list[Path]:
    """Return the folders on the import path that have a module, unless it belongs to an installed or large library."""
    top = name.partition(".")[0]
    folders = [folder for folder in _folders_with(top) if folder.name not in _OF_LIBRARIES]
    return [folder for folder in folders if not _is_unrelated_library(folder / top)]


def uses_gosgd(script: ScriptCommand) -> bool:
    """Return whether a script imports gosgd, directly or through other modules of the user.

    These are the modules beside it, on PYTHONPATH or in an editable installation, and the package that `-m` names.
    """
    if script.is_module:
        beside, waiting = Path.cwd(), [f"{script.path}.__main__"]
    else:
        beside, waiting = Path(script.path).resolve().parent, _imports_of(Path(script.path), package=[])
    started = script.path.partition(".")[0] if script.is_module else None
    read: set[Path] = set()
    while waiting:
        name = waiting.pop()
        top = name.partition(".")[0]
        is_beside = (beside / top).is_dir() or (beside / f"{top}.py").is_file()
        if top == "gosgd" or (not is_beside and _is_old_name(top)):
            return True
        if any(module_files(beside, name)):
            folders = [beside]
        else:
            folders = [folder for folder in _folders_with(top) if top == started or folder.name not in _OF_LIBRARIES]
        for folder in (folder for folder in folders if not _is_unrelated_library(folder / top)):
            for file, package in module_files(folder, name):
                if folder / file not in read:
                    read.add(folder / file)
                    waiting += _imports_of(folder / file, package)
    return False


@functools.cache
def _is_unrelated_library(package: Path) -> bool:
    """Return whether a package is large and never mentions gosgd. To parse one such as diffusers takes many seconds."""
    files = [file for file in package.rglob("*.py") if os.access(file, os.R_OK) and file.is_file()]
    return len(files) > _MOST_PARSED_FILES and not any(_MENTION.search(file.read_bytes()) for file in files)


def _imports_of(path: Path, package: Sequence[str]) -> list[str]:
    try:
        return imported_names(ast.parse(path.read_bytes()), package)
    except (OSError, SyntaxError, ValueError):  # the worker that imports it reports this
        return []


def _find(top: str) -> ModuleSpec | None:
    """Find a top-level module, which does not import it."""
    try:
        return importlib.util.find_spec(top)
    except (ImportError, ValueError):  # such as __main__, which may have no specification
        return None


def _is_old_name(top: str) -> bool:
    """Return whether a name is that of a package of the first release, and nothing else has this name."""
    found = _find(top)
    return found is not None and isinstance(found.loader, OldNames)


def _folders_with(top: str) -> list[Path]:
    """Return the folders in which this interpreter finds a top-level module that is not of the standard library."""
    found = None if top in sys.stdlib_module_names else _find(top)
    if found is None:
        return []
    return [Path(place).parent for place in found.submodule_search_locations or filter(None, [found.origin])]
