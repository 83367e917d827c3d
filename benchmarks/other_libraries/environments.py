"""Virtual environments of the compared libraries, created once and reused.

torch and numpy have the same versions as in the benchmark itself.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.common import report
from benchmarks.other_libraries.engine_table import EngineRow

_INSTALL_S = 900.0
_IMPORT_S = 300.0
_NOTE = "installed.json"


class Environment(NamedTuple):
    """Environment in which the workers of an engine run.

    Attributes:
        python: interpreter; None if the engine cannot run.
        reason: why it cannot run.
        versions: installed packages with their versions.
    """

    python: Path | None
    reason: str = ""
    versions: tuple[str, ...] = ()


def prepare(row: EngineRow, folder: Path | None) -> Environment:
    """Return the environment of an engine; install it if it is missing."""
    if row.package is None:
        return Environment(Path(sys.executable))
    distribution, module = row.package
    if folder is None:
        return Environment(None, "not installed: give a folder for its environment with --environments DIR")
    place = (folder / row.name).absolute()
    python, note = place / "bin" / "python", place / _NOTE
    wanted = [distribution, *row.pins, f"torch=={torch.__version__.partition('+')[0]}", f"numpy=={np.__version__}"]
    if not note.is_file() or json.loads(note.read_text())["wanted"] != wanted:
        report.progress(f"{row.name}: installing {' '.join(wanted)}")
        try:
            place.mkdir(parents=True, exist_ok=True)
            (place / "constraints.txt").write_text("\n".join(wanted) + "\n")
        except OSError as error:
            return Environment(None, f"cannot be installed: {error}")
        pip = [str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        for command in (
            [sys.executable, "-m", "venv", str(place)],
            [*pip, "--constraint", str(place / "constraints.txt"), *wanted],
        ):
            if failed := _failure(command, _INSTALL_S):
                return Environment(None, f"cannot be installed: {failed}")
        note.write_text(json.dumps({"wanted": wanted}))
    if failed := _failure([str(python), "-c", f"import {module}"], _IMPORT_S):
        return Environment(None, f"cannot be imported with torch {torch.__version__}: {failed}")
    listed = subprocess.run([str(python), "-m", "pip", "freeze"], capture_output=True, text=True, timeout=_IMPORT_S)
    return Environment(python, versions=tuple(listed.stdout.splitlines()))


def _failure(command: list[str], timeout_s: float) -> str:
    """Run a command; return the last line of its output if it failed."""
    try:
        ran = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s)
    except subprocess.TimeoutExpired:
        return f"not done within {timeout_s:.0f} s"
    lines = [line for line in (ran.stderr or ran.stdout).splitlines() if line.strip()]
    return (lines or [f"exit code {ran.returncode}"])[-1] if ran.returncode else ""
