"""Names for the places in a script at which it sees values. They stay the same if other lines are edited."""

from __future__ import annotations

import linecache
import zlib
from types import CodeType, FrameType

from gosgd.extras.run.call_places import frames_of_script, is_installed

_DEPTH = 3
"""A helper function may be called by a regular log, and by one that goes by the clock."""
_WRAPPERS = ("gosgd.utils.patches", "gosgd.extras.run.patches.", f"{__package__}.")
_PASSED, _OURS, _STARTS = "passed", "ours", "starts"

_codes: dict[int, tuple[CodeType, str | dict[int, int]]] = {}
"""The role of a function, or the numbers of its lines by their instructions. The key is the id of the code, which the
value keeps alive. To hash the code would take longer than all else."""


def place_of_value(frame: FrameType | None, name: str) -> str | None:
    """Return a name for the script's lines that call a torch function, or None if gosgd itself calls it."""
    number = _number_of(frame, is_ours_possible=True)
    return None if number is None else f"{name}{number:x}"


def place_of_call(frame: FrameType, name: str) -> str:
    """Return a name for the script's lines that have called a replaced function."""
    return f"{name}{_number_of(frame, is_ours_possible=False):x}"


def _number_of(frame: FrameType | None, is_ours_possible: bool) -> int | None:
    number = depth = 0
    while frame is not None and depth < _DEPTH:
        code = frame.f_code
        role = (_codes.get(id(code)) or _codes.setdefault(id(code), (code, _role_of(frame))))[1]
        if type(role) is dict:
            line = role.get(frame.f_lasti) or role.setdefault(frame.f_lasti, _line_of(frame))
            number, depth = (number * 31 + line) & 0xFFFFFFFF, depth + 1
        elif role is _STARTS:
            break
        elif role is _OURS and is_ours_possible and not depth:
            return None
        frame = frame.f_back
    return number


def _role_of(frame: FrameType) -> str | dict[int, int]:
    module = str(frame.f_globals.get("__name__", ""))
    if module == "runpy":
        return _STARTS
    if module.startswith(("torch.", *_WRAPPERS)) or module in ("torch", "contextlib"):
        return _PASSED
    return _OURS if module.startswith("gosgd.") else {}


def _line_of(frame: FrameType) -> int:
    code = frame.f_code
    text = linecache.getline(code.co_filename, frame.f_lineno).strip() or frame.f_lineno
    return zlib.crc32(f"{code.co_name} {text}".encode())


def line_of_user(frame: FrameType) -> str:
    """Describe the innermost line of the user's own code that has led to a frame."""
    frames = frames_of_script(frame)
    own = next((one for one in frames if not is_installed(one.f_code)), frames[0] if frames else frame)
    file, number = own.f_code.co_filename, own.f_lineno
    return f"{file}:{number} ({linecache.getline(file, number).strip()})"
