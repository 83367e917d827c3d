"""Keeps the module paths and names of earlier releases working, for imports, pickles and `python -m`.

moved_names.txt maps each old path to the current one. An import hook then resolves both to the same object, so no
module needs a forwarding file or an alias of its own.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module, machinery, util
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any

# Importing pathlib would take several times as long as reading the table.
with open(os.path.dirname(__file__) + "/moved_names.txt", encoding="utf-8") as _table:  # noqa: PTH120, PTH123
    MOVED = dict(line.split() for line in _table if line.strip() and not line.startswith("#"))

_PREFIX = "gosgd."
_HAVE_OLD_NAMES = {path.partition(":")[0] if ":" in path else path.rpartition(".")[0] for path in MOVED}


def current_module(name: str) -> str:
    """Return the current full name of a module or package."""
    prefix = path = name.removeprefix(_PREFIX)
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return _PREFIX + MOVED[prefix] + path.removeprefix(prefix) if prefix else name


def _old_attribute(module: str, name: str, own_getattr: Callable[[str], Any] | None = None) -> Any:
    """The `__getattr__` of a module, for names and submodules that are now elsewhere."""
    if own_getattr is not None:
        with suppress(AttributeError):
            return own_getattr(name)
    path, submodule = module.removeprefix(_PREFIX), f"{module}.{name}"
    if not name.startswith("__"):
        if target := MOVED.get(f"{path}:{name}") or MOVED.get(f"{path}:*", "").replace("*", name):
            owner, _, new_name = target.partition(":")
            return getattr(import_module(_PREFIX + owner), new_name)
        if current_module(submodule) != submodule and util.find_spec(submodule) is not None:
            return import_module(submodule)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _add_alias(module: ModuleType, old: str, new: str) -> None:
    """Define an old name in its module or class. Unlike `__getattr__`, this also works with `import *`."""
    owner, _, name = old.rpartition(".")
    if owner:
        setattr(getattr(module, owner), name, property(attrgetter(new)))
        return
    setattr(module, name, getattr(module, new))
    if new in getattr(module, "__all__", ()):
        module.__all__.append(name)


class _OldNamesLoader(machinery.SourceFileLoader):
    """Loads a current module, and adds its old names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        prefix = f"{self.name.removeprefix(_PREFIX)}:"
        for old, new in MOVED.items():
            if old.startswith(prefix) and ":" not in new:
                _add_alias(module, old.removeprefix(prefix), new)
        vars(module)["__getattr__"] = partial(_old_attribute, self.name, own_getattr=vars(module).get("__getattr__"))


class _OldPathLoader(machinery.SourceFileLoader):
    """Loads a module by its old path. `name` and `path` are the current ones."""

    def exec_module(self, module: ModuleType) -> None:
        if hasattr(module, "__path__"):  # its modules may have moved to several packages
            vars(module)["__getattr__"] = partial(_old_attribute, module.__name__)
        else:
            sys.modules[module.__name__] = import_module(self.name)

    def get_code(self, fullname: str) -> CodeType | None:
        return super().get_code(self.name)


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> machinery.ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        if (new_name := current_module(name)) != name:
            new = util.find_spec(new_name)
            if new is None or new.origin is None:
                return None
            loader, is_package = _OldPathLoader(new_name, new.origin), new.submodule_search_locations is not None
            return machinery.ModuleSpec(name, loader, origin=new.origin, is_package=is_package)
        if name.removeprefix(_PREFIX) not in _HAVE_OLD_NAMES:
            return None
        spec = machinery.PathFinder.find_spec(name, path)
        if spec is not None and isinstance(spec.loader, machinery.SourceFileLoader):
            spec.loader = _OldNamesLoader(name, spec.loader.path)
        return spec


# It comes first, because an old folder may still exist with nothing but `__pycache__` in it.
sys.meta_path.insert(0, _Finder())
