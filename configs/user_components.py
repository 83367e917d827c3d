"""Imports the user-defined classes and functions that a configuration names as `package.module:name`."""

from __future__ import annotations

import importlib
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable
from typing import Any

from gosgd.configs import stored_objects
from gosgd.configs.user_code_location import format_user_error, raised_in_user_code
from gosgd.utils.errors import UserError


def import_object(path: str) -> Any:
    """Import the object `package.module:attribute`.

    Raises:
        UserError: the path is malformed, the import fails, or the module has no such attribute.
    """
    module_name, _, attribute = path.partition(":")
    if not module_name or not attribute:
        raise UserError(f"got {path!r}, expected 'package.module:name'")
    if module_name == stored_objects.MODULE_NAME:
        return stored_objects.load(attribute)
    if "/" in module_name or module_name.endswith(".py"):
        module = module_name.removesuffix(".py").strip("./").replace("/", ".")
        raise UserError(
            f"{path!r} names a file, expected a module name as in an import statement; write '{module}:{attribute}'"
        )
    try:
        imported_object: Any = importlib.import_module(module_name)
    except ImportError as error:
        raise UserError(
            f"cannot import {module_name!r} for {path!r}: {error}; is the module installed or on PYTHONPATH?"
        ) from error
    except Exception as error:  # the user's module may raise anything
        raise UserError(
            f"cannot import {module_name!r} for {path!r}: {type(error).__name__}: {format_user_error(error)}"
        ) from error
    except SystemExit as end:
        if not raised_in_user_code(end):  # the exit came from a signal handler, not from the imported module
            raise
        raise UserError(
            f"cannot import {module_name!r} for {path!r}: SystemExit: {format_user_error(end)}; put parse_args() and"
            " everything else that only a script does under `if __name__ == '__main__':`"
        ) from end
    try:
        for part in attribute.split("."):
            imported_object = getattr(imported_object, part)
    except AttributeError as error:
        file = getattr(sys.modules.get(module_name), "__file__", None)  # the path reveals a module name clash
        raise UserError(f"module {module_name!r} has no {attribute!r}" + f" ({file})" * bool(file)) from error
    except Exception as error:  # attributes of a module may be imported lazily
        raise UserError(f"cannot get {path!r}: {type(error).__name__}: {format_user_error(error)}") from error
    return imported_object


def import_callable(kind: str, path: str, expected: str = "a class or function") -> Any:
    """Import the class or function `package.module:attribute`.

    Raises `UserError` if the import fails or the object is not callable. `kind` (such as "model") and `expected` are
    used in the error message.
    """
    imported_object = import_object(path)
    if not callable(imported_object):
        raise UserError(f"{kind} {path!r} is a {type(imported_object).__name__}, expected {expected}")
    return imported_object


def signature(function: Callable[..., Any], follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but tolerates annotations with `TYPE_CHECKING`-only names."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def check_call(kind: str, path: str, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> None:
    """Raise `UserError` if the arguments do not match the signature of the class or function."""
    parameters = signature(function)
    try:
        parameters.bind(*arguments, **options)
    except TypeError as error:
        raise UserError(
            f"{kind} {path!r}: {error}; got {sorted(options)}, expected options that match the signature {parameters}"
        ) from error
