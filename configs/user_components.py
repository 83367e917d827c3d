"""Import of custom components by `package.module:name`."""

from __future__ import annotations

import importlib
import inspect
import sys
from collections.abc import Callable
from typing import Any

from gosgd.configs import stored_objects
from gosgd.configs.user_code_location import in_users_code, message
from gosgd.utils.errors import UserError


def import_object(path: str) -> Any:
    """Import the object `package.module:attribute`.

    Raises:
        UserError: the path is malformed, the import fails, or the module has no such attribute.
    """
    module_name, _, attribute = path.partition(":")
    if not module_name or not attribute:
        raise UserError(f"got {path!r}, expected 'package.module:name'")
    if module_name == stored_objects.MODULE:
        return stored_objects.load(attribute)
    if "/" in module_name or module_name.endswith(".py"):
        module = module_name.removesuffix(".py").strip("./").replace("/", ".")
        raise UserError(
            f"{path!r} names a file, expected a module name as in an import statement; write '{module}:{attribute}'"
        )
    try:
        found: Any = importlib.import_module(module_name)
    except ImportError as error:
        raise UserError(
            f"cannot import {module_name!r} for {path!r}: {error}; is the module installed or on PYTHONPATH?"
        ) from error
    except Exception as error:  # the user's module may raise anything
        raise UserError(
            f"cannot import {module_name!r} for {path!r}: {type(error).__name__}: {message(error)}"
        ) from error
    except SystemExit as end:
        if not in_users_code(end):  # a signal
            raise
        raise UserError(
            f"cannot import {module_name!r} for {path!r}: SystemExit: {message(end)}; put parse_args() and everything"
            " else that only a script does under `if __name__ == '__main__':`"
        ) from end
    try:
        for part in attribute.split("."):
            found = getattr(found, part)
    except AttributeError as error:
        file = getattr(sys.modules.get(module_name), "__file__", None)  # may be the standard library's, as for test.py
        raise UserError(f"module {module_name!r} has no {attribute!r}" + f" ({file})" * bool(file)) from error
    except Exception as error:  # attributes of a module may be imported lazily
        raise UserError(f"cannot get {path!r}: {type(error).__name__}: {message(error)}") from error
    return found


def import_callable(kind: str, path: str, expected: str = "a class or function") -> Any:
    """Import the class or function `package.module:attribute`.

    Args:
        kind: kind of component for the error message, for example `"model"`.
        path: `package.module:attribute`.
        expected: expected object for the error message.

    Raises:
        UserError: the object cannot be imported or is not callable.
    """
    found = import_object(path)
    if not callable(found):
        raise UserError(f"{kind} {path!r} is a {type(found).__name__}, expected {expected}")
    return found


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Parameters of a function; since Python 3.14 its annotations may use names that only type checkers know."""
    if sys.version_info < (3, 14):
        return inspect.signature(function)
    from annotationlib import Format  # type: ignore[import-not-found]

    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def check_call(kind: str, path: str, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> None:
    """Check that the signature of a class or function accepts the arguments.

    Raises:
        UserError: it does not.
    """
    parameters = signature(function)
    try:
        parameters.bind(*arguments, **options)
    except TypeError as error:
        raise UserError(
            f"{kind} {path!r}: {error}; got {sorted(options)}, expected options that match the signature {parameters}"
        ) from error
