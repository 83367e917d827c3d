"""Names for the call sites at which a script sees values. A name stays the same when other lines are edited."""

import linecache
import zlib
from types import CodeType, FrameType

from gosgd.extras.run.call_places import frames_of_script, is_installed

_DEPTH = 3
"""Stack frames per call site. One is too few: a logging function may be called both per step and on a timer."""
_WRAPPERS = ("gosgd.utils.patches", "gosgd.extras.run.patches.", f"{__package__}.")
_SKIP, _GOSGD, _STACK_END = "passed", "ours", "starts"

_codes: dict[int, tuple[CodeType, str | dict[int, int]]] = {}
"""Cache of each function's role or, for the script's code, its line hashes by bytecode offset.

The key is the id of the code object, which the value keeps alive. Hashing code objects would dominate the run time.
"""


def place_of_value(frame: FrameType | None, name: str) -> str | None:
    """Return the name of the call site of a torch function, or None if gosgd itself is the caller."""
    number = _hash_call_site(frame, may_be_gosgd=True)
    return None if number is None else f"{name}{number:x}"


def place_of_call(frame: FrameType, name: str) -> str:
    """Return the name of the call site at which the script called a patched function."""
    return f"{name}{_hash_call_site(frame, may_be_gosgd=False):x}"


def _hash_call_site(frame: FrameType | None, may_be_gosgd: bool) -> int | None:
    number = depth = 0
    while frame is not None and depth < _DEPTH:
        code = frame.f_code
        role = (_codes.get(id(code)) or _codes.setdefault(id(code), (code, _role_of(frame))))[1]
        if type(role) is dict:
            line = role.get(frame.f_lasti) or role.setdefault(frame.f_lasti, _hash_line(frame))
            number, depth = (number * 31 + line) & 0xFFFFFFFF, depth + 1
        elif role is _STACK_END:
            break
        elif role is _GOSGD and may_be_gosgd and not depth:
            return None
        frame = frame.f_back
    return number


def _role_of(frame: FrameType) -> str | dict[int, int]:
    module = str(frame.f_globals.get("__name__", ""))
    if module == "runpy":
        return _STACK_END
    if module.startswith(("torch.", *_WRAPPERS)) or module in ("torch", "contextlib"):
        return _SKIP
    return _GOSGD if module.startswith("gosgd.") else {}


def _hash_line(frame: FrameType) -> int:
    code = frame.f_code
    text = linecache.getline(code.co_filename, frame.f_lineno).strip() or frame.f_lineno
    return zlib.crc32(f"{code.co_name} {text}".encode())


def line_of_user(frame: FrameType) -> str:
    """Describe the innermost line of the user's own code in the stack of `frame`, as "file:line (source)"."""
    frames = frames_of_script(frame)
    own = next((one for one in frames if not is_installed(one.f_code)), frames[0] if frames else frame)
    file, number = own.f_code.co_filename, own.f_lineno
    return f"{file}:{number} ({linecache.getline(file, number).strip()})"
