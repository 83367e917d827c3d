"""Keeps a full disk from crashing a script whose stdout and stderr go to log files in the run directory."""

import os
from collections.abc import Callable
from typing import Any, TextIO

from gosgd.utils.errors import DISK_FULL


def discard_while_disk_is_full(stream: TextIO, report: Callable[[], None]) -> None:
    """Patch `stream` to discard output and call `report`, instead of raising, when the disk of its log file is full.

    Under torchrun the script would print to the terminal, where a full disk raises no error. The stream is patched in
    place, because libraries hold references to it.
    """
    file: Any = getattr(stream.buffer, "raw", stream.buffer)  # with PYTHONUNBUFFERED, the buffer is the file
    log = os.fstat(file.fileno())
    write: Callable[[bytes], int | None] = file.write

    def write_or_discard(data: bytes) -> int | None:
        try:
            return write(data)
        except OSError as error:
            is_log = os.path.samestat(log, os.fstat(file.fileno()))  # the script may have redirected the stream
            if not (is_log and error.errno in DISK_FULL):
                raise
            report()
            return len(data)

    file.write = write_or_discard
