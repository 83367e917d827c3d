"""Tails another process's log file and echoes lines to the terminal."""

import contextlib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TextIO

from tqdm import tqdm

_TQDM_BAR_PATTERN = re.compile(r".*?\[[\d:]+(<[\d:?]+)?, +[\d.?]+ ?\S*/\S*?(, [^\]]*)?\](\x1b\[A)*")
"""Matches a tqdm progress bar, which ends with the elapsed time and rate in brackets."""


def _strip_progress_bar(line: str) -> str | None:
    """Strip a tqdm progress bar from a line. Return None if the line contains nothing else."""
    if "\r" not in line:
        return line
    tail = line.rpartition("\r")[2]
    return (tail[bar.end() :].strip() or None) if (bar := _TQDM_BAR_PATTERN.match(tail)) else None


class LogTailer:
    """Tails a file that another process appends to, starting at byte offset `position`."""

    def __init__(self, path: Path, position: int = 0) -> None:
        self._path = path
        self._position = position

    def new_lines(self) -> list[str]:
        """Return the new complete lines, without progress bars."""
        try:
            if self._path.stat().st_size <= self._position:
                return []
            with self._path.open("rb") as file:
                file.seek(self._position)
                new_bytes = file.read()
        except OSError:
            return []
        last_line_end = new_bytes.rfind(b"\n") + 1
        # Reread an unfinished line from its last carriage return, so that it is still recognized as a progress bar.
        self._position += max(last_line_end, new_bytes.rfind(b"\r"))
        lines = new_bytes.decode(errors="replace").split("\n")[:-1]
        return [clean_line for line in lines if (clean_line := _strip_progress_bar(line.rstrip("\r"))) is not None]


def show_lines(lines: Iterable[str], stream: TextIO) -> None:
    """Write lines above the progress bar."""
    if text := "".join(f"{line}\n" for line in lines):
        with contextlib.suppress(OSError):  # the terminal may have been closed
            tqdm.write(text, file=stream, end="")
            stream.flush()
