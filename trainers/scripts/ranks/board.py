"""Records that the processes of a script share, as files in the job directory of their host.

torch's `FileStore` would serve one host, but a process that is killed or stopped while it writes blocks all readers.
Here a record appears whole or not at all, and no operation waits.
"""

from __future__ import annotations

import contextlib
import io
import os
import threading
import time
from collections.abc import Callable, Iterable
from enum import IntEnum
from pathlib import Path

from gosgd.configs.support.errors import UserError
from gosgd.gossip.membership.job_directory import no_room

Data = bytes | bytearray | memoryview


class Change(IntEnum):
    """What has happened to a record."""

    PUT = 0
    REPLACED = 1
    REMOVED = 2


class Board:
    """Named records of bytes. A name has no slash, and does not begin with a dot.

    Attributes:
        on_change: is called after each change by this object, so that other hosts can be told.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self.folder = folder
        self.on_change: Callable[[str, Change], None] = lambda name, change: None
        self._prefix = f"{folder}/"  # paths are strings, because pathlib takes longer than the system calls

    def put(self, name: str, *parts: Data) -> bool:
        """Write a record unless it exists, and return whether this call has written it. It never changes."""
        try:
            if parts:
                draft = self._draft(parts)
                try:
                    os.link(draft, self._prefix + name)
                finally:
                    os.unlink(draft)  # noqa: PTH108
            else:
                os.close(os.open(self._prefix + name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        except FileExistsError:
            return False
        self.on_change(name, Change.PUT)
        return True

    def replace(self, name: str, *parts: Data) -> None:
        """Write a record that changes. Only one process at a time may write it."""
        os.replace(self._draft(parts), self._prefix + name)  # noqa: PTH105
        self.on_change(name, Change.REPLACED)

    def remove(self, name: str) -> None:
        """Remove a record if it exists."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._prefix + name)  # noqa: PTH108
            self.on_change(name, Change.REMOVED)

    def get(self, name: str) -> bytearray | None:
        """Return a record, or None if it does not exist."""
        try:
            descriptor = os.open(self._prefix + name, os.O_RDONLY)
        except FileNotFoundError:
            return None
        try:
            data = bytearray(os.fstat(descriptor).st_size)
            rest = memoryview(data)
            while rest:
                rest = rest[os.readv(descriptor, [rest]) :]
            return data
        finally:
            os.close(descriptor)

    def has(self, name: str) -> bool:
        """Return whether a record exists."""
        return os.access(self._prefix + name, os.F_OK)

    def names(self) -> list[str]:
        """Return the names of all records."""
        return [name for name in os.listdir(self._prefix) if not name.startswith(".")]  # noqa: PTH208

    def stamp(self, name: str) -> None:
        """Set the modification time of a record to now. The kernel's own times are too coarse to order records."""
        with contextlib.suppress(FileNotFoundError):
            os.utime(self._prefix + name, ns=(time.time_ns(),) * 2)

    def time_of(self, name: str) -> int | None:
        """Return the modification time of a record in nanoseconds, or None if it does not exist."""
        try:
            return os.stat(self._prefix + name).st_mtime_ns  # noqa: PTH116
        except FileNotFoundError:
            return None

    def copy_in(self, name: str, change: Change, pieces: Iterable[Data]) -> None:
        """Put or replace a record of another host, piece by piece. This does not call `on_change`."""
        draft = f".{threading.get_native_id()}"
        path = self._prefix + draft
        try:
            with io.BufferedWriter(io.FileIO(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w")) as file:
                file.writelines(pieces)
            self.stamp(draft)
            with contextlib.suppress(FileExistsError):
                (os.link if change is Change.PUT else os.replace)(path, self._prefix + name)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)  # noqa: PTH108

    def _draft(self, parts: tuple[Data, ...]) -> str:
        path = f"{self._prefix}.{threading.get_native_id()}"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            for part in parts:
                rest = memoryview(part).cast("B")
                while rest:
                    rest = rest[os.write(descriptor, rest) :]
        except OSError:
            os.unlink(path)  # noqa: PTH108
            raise UserError(no_room(self.folder, sum(memoryview(part).nbytes for part in parts))) from None
        finally:
            os.close(descriptor)
        return path
