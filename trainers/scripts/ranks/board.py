"""Records that the processes of a script share, as files in the job directory of their host.

torch's `FileStore` would serve one host, but a process that is killed or stopped while it writes blocks all readers.
Here a record appears whole or not at all, and no operation waits.
"""

# Paths are strings here, because pathlib takes longer than the system calls.

from __future__ import annotations

import contextlib
import io
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from enum import IntEnum
from pathlib import Path

from gosgd.configs.support.errors import UserError
from gosgd.gossip.membership.job_directory import no_room

Data = bytes | bytearray | memoryview

_LARGE_BYTES = 2**16
_ROOM = 16
"""A large record stays in memory if this many would fit. All ranks write at once, and gossip may need further slots."""


class Change(IntEnum):
    """What has happened to a record."""

    PUT = 0
    REPLACED = 1
    REMOVED = 2


class Board:
    """Named records of bytes. A name has no slash, and does not begin with a dot.

    Args:
        spill: a folder on a disk, for large records that would fill the shared memory.

    Attributes:
        on_change: is called after each change by this object, so that other hosts can be told.
    """

    def __init__(self, folder: Path, spill: Path | None = None) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self.folder = folder
        self._spill = spill
        self.on_change: Callable[[str, Change], None] = lambda name, change: None
        self._prefix = f"{folder}/"

    def put(self, name: str, *parts: Data) -> bool:
        """Write a record unless it exists, and return whether this call has written it. It never changes."""
        try:
            if self._is_too_large(parts):
                self._put_on_disk(name, parts)
            else:
                draft = self._draft(parts)
                try:
                    os.link(draft, self._prefix + name)
                finally:
                    os.unlink(draft)
        except FileExistsError:
            return False
        self.on_change(name, Change.PUT)
        return True

    def _is_too_large(self, parts: tuple[Data, ...]) -> bool:
        size = sum(map(len, parts))
        return self._spill is not None and size > _LARGE_BYTES and shutil.disk_usage(self.folder).free < _ROOM * size

    def _put_on_disk(self, name: str, parts: tuple[Data, ...]) -> None:
        assert self._spill is not None
        self._spill.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self._draft(parts, f"{self._spill.absolute()}/{secrets.token_hex(8)}")
        try:
            os.symlink(path, self._prefix + name)
        except FileExistsError:
            os.unlink(path)
            raise

    def replace(self, name: str, *parts: Data) -> None:
        """Write a record that changes. Only one process at a time may write it."""
        os.replace(self._draft(parts), self._prefix + name)
        self.on_change(name, Change.REPLACED)

    def remove(self, name: str) -> None:
        """Remove a record if it exists."""
        with contextlib.suppress(FileNotFoundError):
            on_disk = os.path.realpath(self._prefix + name) if os.path.islink(self._prefix + name) else None
            os.unlink(self._prefix + name)
            if on_disk is not None:
                os.unlink(on_disk)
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

    def size(self, name: str) -> int:
        """Return the bytes of a record, or 0 if it does not exist."""
        try:
            return os.stat(self._prefix + name).st_size
        except FileNotFoundError:
            return 0

    def names(self) -> list[str]:
        """Return the names of all records."""
        return [name for name in os.listdir(self._prefix) if not name.startswith(".")]

    def time_of(self, name: str) -> int | None:
        """Return the modification time of a record in nanoseconds, or None if it does not exist."""
        try:
            return os.stat(self._prefix + name).st_mtime_ns
        except FileNotFoundError:
            return None

    def copy_in(self, name: str, change: Change, pieces: Iterable[Data]) -> None:
        """Put or replace a record of another host, piece by piece. This does not call `on_change`."""
        path = f"{self._prefix}.{threading.get_native_id()}"
        try:
            with io.BufferedWriter(io.FileIO(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w")) as file:
                file.writelines(pieces)
            _stamp(path)
            with contextlib.suppress(FileExistsError):
                (os.link if change is Change.PUT else os.replace)(path, self._prefix + name)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    def _draft(self, parts: tuple[Data, ...], path: str = "") -> str:
        path = path or f"{self._prefix}.{threading.get_native_id()}"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            for part in parts:
                rest = memoryview(part).cast("B")
                while rest:
                    rest = rest[os.write(descriptor, rest) :]
        except OSError:
            os.unlink(path)
            raise UserError(no_room(Path(path).parent, sum(memoryview(part).nbytes for part in parts))) from None
        finally:
            os.close(descriptor)
        _stamp(path)
        return path


def _stamp(draft: str) -> None:
    """Set the modification time to now. The kernel's own times are too coarse to order records."""
    os.utime(draft, ns=(time.time_ns(),) * 2)
