"""Checked monkey-patching of third-party attributes that may change between library versions."""

import contextlib
import functools
import logging
import sys
from collections.abc import Callable, Iterator
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from typing import Any, cast

from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import installed_version
from gosgd.utils.replaced_attributes import OPTIONAL_ATTRIBUTES, is_listed

_log = logging.getLogger("gosgd")


def patch(package: str, target: object, /, **attributes: Any) -> None:
    """Monkey-patch existing attributes of `target`, which belongs to the pip package `package`.

    A plain assignment would silently have no effect if the library renamed the attribute.

    Raises:
        UserError: the installed library version lacks one of the attributes. In that case nothing is patched.
    """
    for name in attributes:
        if not hasattr(target, name):
            raise UserError(
                f"got {package} {installed_version(package)}, whose {type(target).__name__} has no attribute {name!r},"
                " expected a version that has it; install the version pinned in gosgd's constraints.txt"
            )
        assert is_listed(target, name), f"add {name} of {target!r} to replaced_attributes.py"
    for name, value in attributes.items():
        setattr(target, name, value)


def warn_if_missing(package: str, target: object, name: str) -> None:
    """Warn if the installed library lacks an attribute, giving the consequence listed in `OPTIONAL_ATTRIBUTES`."""
    if not hasattr(target, name):
        _log.warning("%s %s has no %s, so %s", package, installed_version(package), name, OPTIONAL_ATTRIBUTES[name])


def wrap(package: str, target: object, name: str) -> Callable[[Callable[..., Any]], None]:
    """Return a decorator that patches a function. The wrapper receives the original as its first argument."""

    def replace(wrapper: Callable[..., Any]) -> None:
        original: Any = getattr(target, name, None)

        @functools.wraps(original)
        def replacement(*arguments: Any, **options: Any) -> Any:
            return wrapper(original, *arguments, **options)

        patch(package, target, **{name: replacement})

    return replace


def when_imported(name: str, adapt: Callable[[Any], None]) -> None:
    """Call `adapt(module)` as soon as the named module has been imported, or immediately if it already is."""
    if name in sys.modules:
        adapt(sys.modules[name])
    else:
        sys.meta_path.insert(0, _PostImportHook(name, adapt))


class _PostImportHook(MetaPathFinder):
    def __init__(self, name: str, adapt: Callable[[Any], None]) -> None:
        self._name = name
        self._adapt = adapt

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != self._name:
            return None
        next_finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec: Any = next(filter(None, (finder.find_spec(name, path, target) for finder in next_finders)), None)
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_adapt(module: Any) -> None:
                execute(module)
                if module.__name__ == name:  # one loader may serve many modules, as zipimporter does
                    self._adapt(module)

            spec.loader.exec_module = execute_and_adapt
        return cast(ModuleSpec | None, spec)


@contextlib.contextmanager
def patched(package: str, target: object, /, **attributes: Any) -> Iterator[None]:
    """Context manager that temporarily applies `patch` to an instance."""
    originals = {name: vars(target)[name] for name in attributes if name in vars(target)}
    patch(package, target, **attributes)
    try:
        yield
    finally:
        for name in attributes:
            vars(target).pop(name, None)  # stop shadowing the class attribute
        vars(target).update(originals)
