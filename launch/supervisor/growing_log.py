"""Follows the log of another process, and repeats lines of it on the terminal."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import TextIO

from tqdm import tqdm


class GrowingLog:
    """Reads the lines that another process appends to a file, from the byte `position` on."""

    def __init__(self, path: Path, position: int = 0) -> None:
        self._path = path
        self._position = position

    def new_lines(self) -> list[str]:
        """Return the new complete lines, without progress bars."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._position)
                text = file.read()
        except OSError:
            return []
        after_last_line = text.rfind(b"\n") + 1
        # A progress bar is read again from its last carriage return, by which it is recognized when its line ends.
        self._position += max(after_last_line, text.rfind(b"\r"))
        lines = text.decode(errors="replace").split("\n")[:-1]
        return [line for line in lines if "\r" not in line.rstrip("\r")]


def show_lines(lines: Iterable[str], stream: TextIO) -> None:
    """Write lines above the progress bar."""
    if text := "".join(f"{line}\n" for line in lines):
        with contextlib.suppress(OSError):  # the terminal may have been closed
            tqdm.write(text, file=stream, end="")
            stream.flush()
