"""Error helpers shared by the file readers."""

from importlib.util import find_spec
from pathlib import Path

from gosgd.utils.errors import UserError, clip


def damaged_file_error(path: Path, what: str) -> UserError:
    return UserError(f"{path}: {what}; check it or download it again")


def unreadable_file_error(path: Path, error: Exception) -> UserError:
    """Wrap a parser's or decompressor's exception in a `UserError` that reports the file as damaged."""
    cause = str(error).strip().partition("\n")[0]
    return damaged_file_error(path, f"the file is damaged or incomplete ({clip(cause, 200)})")


def require_pyarrow(path: object) -> None:
    """Raise a `UserError` with installation instructions if pyarrow, which is needed to read `path`, is missing."""
    if find_spec("pyarrow") is None:
        raise UserError(f"reading {path} needs pyarrow, a dependency of gosgd: pip install pyarrow")
