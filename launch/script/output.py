"""Shows on the launcher's terminal what the workers of a script print."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TextIO

from tqdm import tqdm

from gosgd.launch.job.supervised_process import WorkerProcess

WARNING = "gosgd: warning: "
"""Begins the warnings of gosgd in the log of a worker."""
FAILURE = "The script has failed:"
"""Line in the log of a worker before the traceback with which its script has ended."""


class _GrowingFile:
    """Reads the lines that another process appends to a file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position = 0
        self._has_failed = False

    def new_lines(self) -> list[str]:
        """Return the new complete lines, without progress bars and without what follows a failure."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._position)
                text = file.read()
        except OSError:
            return []
        self._position += max(text.rfind(b"\n"), text.rfind(b"\r") - 1) + 1  # a bar keeps its carriage return
        lines = []
        for line in text.decode(errors="replace").split("\n")[:-1]:
            self._has_failed |= line == FAILURE
            if not self._has_failed and "\r" not in line.rstrip("\r"):
                lines.append(line)
        return lines


class ScriptOutput:
    """Shows the standard output of all workers, the standard error of the first, and each warning of gosgd once."""

    def __init__(self) -> None:
        self._files: dict[Path, _GrowingFile] = {}
        self._warnings: set[str] = set()

    def show_news(self, workers: Sequence[WorkerProcess]) -> None:
        """Show what the present processes of the workers have written since the last call."""
        files: dict[Path, _GrowingFile] = {}
        for worker in workers:
            if worker.logs is None:
                continue
            output, errors = worker.logs.stdout, worker.logs.stderr
            files |= {path: self._files.get(path) or _GrowingFile(path) for path in (output, errors)}
            _show(files[output].new_lines(), sys.stdout)
            is_first = worker is workers[0] and worker.attempt == 0
            _show([line for line in files[errors].new_lines() if self._is_shown(line, is_first)], sys.stderr)
        self._files = files

    def _is_shown(self, line: str, is_first: bool) -> bool:
        if not line.startswith(WARNING):
            return is_first and bool(line.strip())
        is_new = line not in self._warnings
        self._warnings.add(line)
        return is_new


def _show(lines: Iterable[str], stream: TextIO) -> None:
    if text := "".join(f"{line}\n" for line in lines):
        with contextlib.suppress(OSError):  # the terminal may have been closed
            tqdm.write(text, file=stream, end="")
            stream.flush()
