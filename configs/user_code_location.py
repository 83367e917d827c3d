"""Locates errors in user code, and distinguishes user errors from bugs in gosgd."""

import functools
import re
import sysconfig
import traceback
from enum import Enum, auto
from pathlib import Path

from gosgd import utils
from gosgd.utils.errors import UserError

_ROOT = Path(__file__).resolve().parent.parent
_GOSGD_DIRS = {_ROOT / name for name in ("configs", "gossip", "regularizers", "trainers", "launch", "benchmarks")}
_GOSGD_DIRS.add(Path(utils.__file__).resolve().parents[1])  # in a source checkout, gosgd/ is a separate directory
_STDLIB_DIRS = {Path(sysconfig.get_path(name)).resolve() for name in ("stdlib", "platstdlib")}
_SITE_PACKAGE_DIRS = {"site-packages", "dist-packages"}
_DATALOADER_TRACEBACK = "\nOriginal Traceback (most recent call last):\n"
"""Marks the start of the traceback that torch embeds in an error re-raised from a DataLoader worker."""
_TRACEBACK_FRAME_PATTERN = re.compile(r'^  File "(.+)", line (\d+), in ', re.MULTILINE)


class CodeOrigin(Enum):
    """Where a source file comes from: the user, a third-party library, the standard library or gosgd."""

    USER = auto()
    LIBRARY = auto()
    PYTHON = auto()
    GOSGD = auto()


@functools.cache
def code_origin(filename: str) -> CodeOrigin:
    if filename.startswith("<"):  # the import system, or generated code
        return CodeOrigin.PYTHON
    file = Path(filename).resolve()
    if _GOSGD_DIRS & {*file.parents}:
        return CodeOrigin.GOSGD
    if _SITE_PACKAGE_DIRS & {*file.parts}:
        return CodeOrigin.LIBRARY
    return CodeOrigin.PYTHON if _STDLIB_DIRS & {*file.parents} else CodeOrigin.USER


def is_user_error(error: BaseException) -> bool:
    """Whether an error is the user's mistake: a `UserError`, or a `ValueError` that the user's code raised."""
    return isinstance(error, UserError) or (isinstance(error, ValueError) and raised_in_user_code(error))


def raised_in_user_code(error: BaseException) -> bool:
    """Whether the user's code raised an error, directly or through a library."""
    return bool(_location_suffix(error))


def format_user_error(error: BaseException, whole: bool = True) -> str:
    """Return the error message (only its first line unless `whole`), followed by its location in user code."""
    text = str(error).strip()
    if _DATALOADER_TRACEBACK in text:  # the last line of that traceback is "package.module.Type: message"
        text = text.rpartition("\n")[2].partition(f"{type(error).__name__}: ")[2]
    return f"{text if whole else text.partition(chr(10))[0]}{_location_suffix(error)}"


def calling_line(error: BaseException) -> str:
    """Return `" (file, line N)"` for the user's call that gosgd has rejected with `error`, or "" if there is none."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if code_origin(frame.filename) is CodeOrigin.USER:
            return f" ({frame.filename}, line {frame.lineno})"
    return ""


def defining_line(function: object) -> str:
    """Return `" (file, line N)"` for a user's function, or "" for any other object."""
    code = getattr(function, "__code__", None)
    if code is None or code_origin(code.co_filename) is not CodeOrigin.USER:
        return ""
    return f" ({code.co_filename}, line {code.co_firstlineno})"


def _location_suffix(error: BaseException) -> str:
    """Return `" (file, line N)"` for the user code that raised an error, directly or through a library.

    The result is empty for errors raised by gosgd, and for syntax errors, whose message already has the location.
    """
    if isinstance(error, SyntaxError):
        return ""
    frames = [(frame.filename, str(frame.lineno)) for frame in traceback.extract_tb(error.__traceback__)]
    if _DATALOADER_TRACEBACK in str(error):
        frames += _TRACEBACK_FRAME_PATTERN.findall(str(error))
    for filename, line in reversed(frames):
        if code_origin(filename) is CodeOrigin.GOSGD:
            return ""
        if code_origin(filename) is CodeOrigin.USER:
            return f" ({filename}, line {line})"
    return ""
