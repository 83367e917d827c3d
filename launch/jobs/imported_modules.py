"""Finds the modules that user code imports by parsing the source, without executing it."""

import ast
import functools
import importlib.util
import os
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Protocol

_SITE_PACKAGE_DIRS = ("site-packages", "dist-packages")
_MAX_PARSED_FILES = 50


class ScriptCommand(Protocol):
    """A script or module with its command-line arguments."""

    @property
    def path(self) -> str: ...

    @property
    def is_module(self) -> bool: ...

    @property
    def arguments(self) -> tuple[str, ...]: ...


def imported_names(tree: ast.AST, package: Sequence[str]) -> list[str]:
    """Return the absolute dotted names that a parsed module imports, resolving relative imports against `package`."""
    names = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            parent = package[: len(package) + 1 - node.level] if node.level else []
            names += [".".join(filter(None, [*parent, node.module, alias.name])) for alias in node.names]
    return names


def module_files(folder: Path, name: str) -> Iterator[tuple[str, list[str]]]:
    """Yield (relative path, package) for each file in `folder` that importing `name` would execute."""
    parts = name.split(".")
    for depth in range(1, len(parts) + 1):
        stem = "/".join(parts[:depth])
        for file, package in ((f"{stem}/__init__.py", parts[:depth]), (f"{stem}.py", parts[: depth - 1])):
            if (folder / file).is_file():
                yield file, package


def user_import_roots(name: str) -> list[Path]:
    """Return the import path entries that contain a module, excluding installed packages and large libraries."""
    root_name = name.partition(".")[0]
    folders = [folder for folder in _import_roots(root_name) if folder.name not in _SITE_PACKAGE_DIRS]
    return [folder for folder in folders if not _is_unrelated_library(folder / root_name)]


def uses_gosgd(script: ScriptCommand) -> bool:
    """Return whether a script imports gosgd, directly or through other user modules.

    User modules are found in the script's directory, on PYTHONPATH, in editable installs, and in the `-m` package.
    """
    if script.is_module:
        script_dir, import_queue = Path.cwd(), [f"{script.path}.__main__"]
    else:
        script_dir, import_queue = Path(script.path).resolve().parent, _parse_imports(Path(script.path), package=[])
    main_package = script.path.partition(".")[0] if script.is_module else None
    visited_files: set[Path] = set()
    while import_queue:
        name = import_queue.pop()
        root_name = name.partition(".")[0]
        if root_name == "gosgd":
            return True
        if any(module_files(script_dir, name)):
            folders = [script_dir]
        else:
            folders = [
                folder
                for folder in _import_roots(root_name)
                if root_name == main_package or folder.name not in _SITE_PACKAGE_DIRS
            ]
        for folder in (folder for folder in folders if not _is_unrelated_library(folder / root_name)):
            for file, package in module_files(folder, name):
                if folder / file not in visited_files:
                    visited_files.add(folder / file)
                    import_queue += _parse_imports(folder / file, package)
    return False


@functools.cache
def _is_unrelated_library(package: Path) -> bool:
    """Return whether a package is large and never mentions gosgd, so that the slow import scan can skip it."""
    files = [file for file in package.rglob("*.py") if os.access(file, os.R_OK) and file.is_file()]
    return len(files) > _MAX_PARSED_FILES and not any(b"gosgd" in file.read_bytes() for file in files)


def _parse_imports(path: Path, package: Sequence[str]) -> list[str]:
    try:
        return imported_names(ast.parse(path.read_bytes()), package)
    except OSError, SyntaxError, ValueError:  # the worker reports the error when it imports the file
        return []


def _find_spec(root_name: str) -> ModuleSpec | None:
    """Return the spec of a top-level module without importing it."""
    try:
        return importlib.util.find_spec(root_name)
    except ImportError, ValueError:  # for example, __main__ may have no __spec__
        return None


def _import_roots(root_name: str) -> list[Path]:
    """Return the directories that provide a top-level module, or an empty list for the standard library."""
    spec = None if root_name in sys.stdlib_module_names else _find_spec(root_name)
    if spec is None:
        return []
    return [Path(location).parent for location in spec.submodule_search_locations or filter(None, [spec.origin])]
