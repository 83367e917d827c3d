"""Error helpers shared by the file readers."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from gosgd.utils.errors import UserError, clip


def damaged_file_error(path: Path, what: str) -> UserError:
    return UserError(f"{path}: {what}; check it or download it again")


def unreadable_file_error(path: Path, error: Exception) -> UserError:
    """Return the error for a file that a library cannot read."""
    cause = str(error).strip().partition("\n")[0]
    return damaged_file_error(path, f"the file is damaged or incomplete ({clip(cause, 200)})")


def require_pyarrow(path: object) -> None:
    """Raise a `UserError` if pyarrow is missing, as in an editable installation that was updated without pip."""
    if find_spec("pyarrow") is None:
        raise UserError(f"reading {path} needs pyarrow, a dependency of gosgd: pip install pyarrow")
