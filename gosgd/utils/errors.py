"""Exceptions for invalid user input, and formatting of keys and values in messages."""

import difflib
import errno
import sys
from collections.abc import Iterable
from typing import Any

from gosgd.utils.secret_options import mask_remembered

KeyPath = tuple[str | int, ...]

DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
"""Values of `OSError.errno` for a full disk or an exceeded quota."""
LINUX_REQUIRED = "Linux is required; on macOS or Windows, use Docker or WSL 2 (see docs/start/installation.md)"


class UserError(ValueError):
    """Invalid user input. The message gives the actual value, the expected value and the fix in one or two lines.

    The CLI prints it without a traceback and exits with code 2. Any other exception indicates a bug.
    """


class InvalidKeyError(UserError):
    """Raised by a config section's validator to report an error at the line of a specific key in that section."""

    def __init__(self, path: KeyPath, text: str) -> None:
        super().__init__(text)
        self.path = path


class ConfigError(UserError):
    """Invalid configuration; the message has one or two lines.

    Args:
        problems: one sentence per problem, starting with the file name and line number.
    """

    def __init__(self, *problems: str) -> None:
        lines = [one_line(problem) for problem in problems]
        self.problems = lines
        if len(lines) > 2:
            lines = [lines[0], f"and {len(lines) - 1} more problems"]
        super().__init__("\n".join(lines))


def require_linux() -> None:
    if sys.platform != "linux":
        raise UserError(LINUX_REQUIRED)


def one_line(text: str) -> str:
    """Collapse `text` into one line of at most 1000 characters, and escape unprintable characters."""
    joined = " ".join(line.strip() for line in text.splitlines())
    return clip("".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in joined), 1000)


def clip(text: str, length: int) -> str:
    """Shorten `text` to `length` characters."""
    text = mask_remembered(text)  # part of a secret could not be recognized later
    return text if len(text) <= length else f"{text[: length - 3]}..."


def dotted(path: KeyPath) -> str:
    """Format a key path like a command-line override, such as `regularizers.0.weight`."""
    return ".".join(map(str, path))


def describe(value: Any, kind: bool = False) -> str:
    """Format a value for an error message. With `kind`, strings are labelled, since they may look like numbers."""
    if isinstance(value, dict):
        return "a mapping"
    if isinstance(value, list):
        return f"a list of {len(value)} {'entry' if len(value) == 1 else 'entries'}"
    if value is None:
        return "null (no value)"
    formatted = str(value).lower() if isinstance(value, bool) else repr(value)
    return clip(formatted, 60) + (" (text)" if kind and isinstance(value, str) else "")


def suggestion(name: str, choices: Iterable[str]) -> str:
    """Return `"; did you mean 'x'?"` if `name` resembles a choice (ignoring case), otherwise an empty string."""
    by_casefold = {choice.casefold(): choice for choice in choices}
    matches = difflib.get_close_matches(name.casefold(), list(by_casefold), n=1, cutoff=0.6)
    return f"; did you mean {by_casefold[matches[0]]!r}?" if matches else ""
