"""Exit codes and error messages of the command line.

Functions import `gosgd.configs` only when they need it, so that Ctrl-C already works during the import.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import traceback
import warnings
from collections.abc import Iterator
from typing import Any

DONE, FAILED, INVALID_INPUT = 0, 1, 2
UNSAVED = 74
"""Exit code of a worker that has left, but could not write its last checkpoint; only its launcher sees it."""
_LONGEST = 1000
_UNUSABLE_PATH = (errno.ENAMETOOLONG, errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EISDIR, errno.ELOOP)


class RunFailedError(Exception):
    """The run failed for a reason other than invalid input or a bug in gosgd. The message gives the cause."""


class RunDivergedError(RunFailedError):
    """The weights are no longer finite, so that another attempt would fail too."""


@contextlib.contextmanager
def convert_path_errors() -> Iterator[None]:
    """Raise a `UserError` if the system refuses a path, because paths come from the user."""
    try:
        yield
    except OSError as error:
        gone = error.filename is None and error.errno == errno.ENOENT and not _has_working_directory()
        if not gone and (error.filename is None or error.errno not in _UNUSABLE_PATH):
            raise
        from gosgd.utils.errors import UserError

        if gone:
            raise UserError(
                "the working directory no longer exists; cd to an existing directory (if it was recreated, cd into it"
                " again)"
            ) from error
        raise UserError(
            f"got {os.fsdecode(error.filename)}, which cannot be used ({error.strerror}); expected another path"
        ) from error


@contextlib.contextmanager
def deprecations_in_one_line() -> Iterator[None]:
    """Print each deprecation warning of gosgd once, as a message without a line of source code."""
    from gosgd.utils.deprecation import GosgdDeprecationWarning

    show_other = warnings.showwarning
    shown: set[str] = set()

    def show(message: Warning | str, category: type[Warning], *place: Any, **options: Any) -> None:
        if category is not GosgdDeprecationWarning:
            show_other(message, category, *place, **options)
        elif str(message) not in shown:
            shown.add(str(message))
            print_message(f"warning: {message}")

    warnings.showwarning = show
    try:
        yield
    finally:
        warnings.showwarning = show_other


def _has_working_directory() -> bool:
    try:
        return bool(os.getcwd())  # noqa: PTH109 (this module imports nothing that is slow)
    except FileNotFoundError:
        return False


def report(error: Exception) -> int:
    """Print an error and return the exit code.

    Invalid input and failed runs take one or two lines. Any other exception is a defect of gosgd or of the user's code
    and keeps its traceback.
    """
    from gosgd.configs.user_code_location import is_mistake, message

    if is_mistake(error):
        print_message(message(error))
        return INVALID_INPUT
    if isinstance(error, RunFailedError):
        print_message(str(error))
    else:
        traceback.print_exception(error)
    return FAILED


def exit_code(end: SystemExit) -> int:
    """The exit code of `sys.exit` as Python defines it; prints a text that was given instead of a number."""
    if end.code is None or isinstance(end.code, int):
        return end.code or DONE
    print_message(str(end.code))
    return FAILED


def print_message(text: str) -> None:
    """Print a message of at most two lines on stderr."""
    first, *others = [line.strip() for line in text.splitlines() if line.strip()] or ["failed"]
    second = " ".join(others)
    with contextlib.suppress(OSError):  # the terminal may have been closed
        print("\n".join([f"gosgd: {first}", *([second[:_LONGEST]] if second else [])]), file=sys.stderr, flush=True)


def last_message(log: str) -> str:
    """The last message that `say` wrote to a log, without its prefix; empty if there is none."""
    _, found, last = f"\n{log}".rpartition("\ngosgd: ")
    return "\n".join(last.splitlines()[:2]) if found else ""
