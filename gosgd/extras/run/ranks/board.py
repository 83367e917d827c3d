"""Records that the processes of a script share, as files in the job directory of their host.

torch's `FileStore` would serve one host, but a process that is killed or stopped while it writes blocks all readers.
Here a record appears whole or not at all, and no operation waits.
"""

# Paths are strings here, because pathlib takes longer than the system calls.

from __future__ import annotations

import contextlib
import io
import itertools
import mmap
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from pathlib import Path

from gosgd.extras.run.ranks.journal_names import is_versioned
from gosgd.gossip.communication.membership.shm_directory import out_of_space_message
from gosgd.utils.errors import DISK_FULL, UserError
from gosgd.utils.usable_memory import free_memory

Data = bytes | bytearray | memoryview

BOARD_FOLDER = "board-of-script"
LARGE_BYTES = 2**16
_RESERVED_BYTES = 2**22
"""The shared memory that large records leave free for the small ones, without which a job cannot go on."""
_ONLY_FOR = "only-for-"
_COPIES_IN_MEMORY = 16
"""A state for a restarted rank needs room for this many copies, because all ranks of a host may get one at once."""


def only_for(host: str, name: str) -> str:
    """Return the name of a record that goes to no other host than one, and that its reader removes."""
    return f"{_ONLY_FOR}{host}-{name}"


def is_for(host: str, name: str) -> bool:
    """Return whether a record may go to a host."""
    return not name.startswith(_ONLY_FOR) or name.startswith(only_for(host, ""))


class RecordChange(IntEnum):
    """What has happened to a record."""

    PUT = 0
    REPLACED = 1
    REMOVED = 2


class Board:
    """Named records of bytes. A name has no slash, and does not begin with a dot.

    Args:
        spill: a folder on a disk for large records, which would fill the shared memory.

    Attributes:
        on_change: is called after each change by this object, so that other hosts can be told.
        fetch: copies the newest records with a prefix from all hosts in reach. Only journals need this.
        make_room: removes optional records, after a write has found the shared memory full.
    """

    def __init__(self, folder: Path, spill: Path | None = None) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self.folder = folder
        self.spill = spill and spill.absolute()
        self.on_change: Callable[[str, RecordChange], None] = lambda name, change: None
        self.fetch: Callable[[str], None] = lambda prefix: None
        self.make_room: Callable[[], None] = lambda: None
        self._prefix = f"{folder}/"

    def put(self, name: str, data: Data = b"") -> bool:
        """Write a record unless it exists, and return whether this call has written it. It never changes."""
        return self.put_parts(name, len(data), [data])

    def put_parts(self, name: str, size: int, parts: Iterable[Data], is_news: bool = True) -> bool:
        """Write a record of `size` bytes like `put`, without holding all of it in memory.

        Args:
            is_news: whether to send it to the other hosts now. Otherwise they get it only if they lack it when a new
                connection begins.
        """
        in_memory = size <= LARGE_BYTES or (name.startswith(_ONLY_FOR) and self._has_ample_memory(size))
        draft = self._draft(parts, size) if in_memory else self._draft_large(parts, size)
        on_disk = not draft.startswith(self._prefix)
        try:
            (os.symlink if on_disk else os.link)(draft, self._prefix + name)
        except FileExistsError:
            os.unlink(draft)
            return False
        if not on_disk:
            os.unlink(draft)
        if is_news:
            self.on_change(name, RecordChange.PUT)
        return True

    def _has_ample_memory(self, size: int) -> bool:
        return _COPIES_IN_MEMORY * size + _RESERVED_BYTES < min(shutil.disk_usage(self.folder).free, free_memory())

    def _draft_large(self, parts: Iterable[Data], size: int) -> str:
        """Write to the disk, or else to the shared memory. A quota shows only when a write fails."""
        file = self._open_on_disk(size)
        if file is None:
            return self._draft_with_reserve(parts, size)
        remaining = iter(parts)
        with contextlib.ExitStack() as unless_complete:
            unless_complete.callback(os.unlink, file.name)
            with file:
                for part in remaining:
                    start = file.tell()
                    try:
                        _write_all(file.fileno(), part)
                    except OSError:
                        everything = itertools.chain(_read_beginning(file.fileno(), start), [part], remaining)
                        return self._draft_with_reserve(everything, size)
            _set_time(file.name)
            unless_complete.pop_all()
        return str(file.name)

    def _open_on_disk(self, size: int) -> io.FileIO | None:
        """Return a new file, if a record would leave most of the disk to the script's checkpoints."""
        if self.spill is not None:
            with contextlib.suppress(OSError):
                self.spill.mkdir(mode=0o700, parents=True, exist_ok=True)
                if shutil.disk_usage(self.spill).free > min(8 * size, shutil.disk_usage(self.folder).free):
                    return io.FileIO(f"{self.spill}/{secrets.token_hex(8)}", "x+")
        return None

    def check_room(self, size: int) -> None:
        """Raise a `UserError` if an optional record would take the shared memory that essential ones need."""
        if shutil.disk_usage(self._prefix).free < size + _RESERVED_BYTES:
            raise UserError(out_of_space_message(self.folder, size + _RESERVED_BYTES))

    def _draft_with_reserve(self, parts: Iterable[Data], size: int) -> str:
        if shutil.disk_usage(self.folder).free < size + _RESERVED_BYTES:
            of_disk = "" if self.spill is None else f"the disk of {self.spill.parent} is full, and so is the "
            raise UserError(of_disk + out_of_space_message(self.folder, size + _RESERVED_BYTES))
        return self._draft(parts, size)

    def replace(self, name: str, *parts: Data) -> None:
        """Write a record that changes. Only one process at a time may write it."""
        # The predecessor of this process may have had a host whose clock is ahead.
        version = max(time.time_ns(), (self.time_of(name) or 0) + 1) if is_versioned(name) else None
        os.replace(self._draft(parts, sum(map(len, parts)), version), self._prefix + name)
        self.on_change(name, RecordChange.REPLACED)

    def store_copy(self, name: str, size: int, parts: Iterable[Data], version: int) -> None:
        """Write another host's copy of a record that `is_versioned`, unless this board has a newer one."""
        draft = self._draft(parts, size, version)
        if (self.time_of(name) or 0) < version:
            os.replace(draft, self._prefix + name)
        else:
            os.unlink(draft)

    def remove(self, name: str) -> None:
        """Remove a record if it exists."""
        with contextlib.suppress(FileNotFoundError):
            on_disk = os.path.realpath(self._prefix + name) if os.path.islink(self._prefix + name) else None
            os.unlink(self._prefix + name)
            if on_disk is not None:
                os.unlink(on_disk)
            self.on_change(name, RecordChange.REMOVED)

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

    def map(self, name: str) -> mmap.mmap | None:
        """Return a record that is not empty like `get`, without copying it."""
        try:
            with io.FileIO(self._prefix + name) as file:
                return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        except FileNotFoundError:
            return None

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

    def _draft(self, parts: Iterable[Data], size: int, time_ns: int | None = None) -> str:
        path = f"{self._prefix}.{threading.get_native_id()}"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            written = 0
            for part in parts:
                try:
                    _write_all(descriptor, part)
                except OSError:
                    self.make_room()
                    os.lseek(descriptor, written, os.SEEK_SET)
                    _write_all(descriptor, part)
                written += memoryview(part).nbytes
        except BaseException as error:
            os.unlink(path)
            if isinstance(error, OSError) and error.errno in DISK_FULL:
                raise UserError(out_of_space_message(Path(path).parent, size)) from None
            raise
        finally:
            os.close(descriptor)
        _set_time(path, time_ns)
        return path


def _write_all(descriptor: int, data: Data) -> None:
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def _read_beginning(descriptor: int, size: int) -> Iterator[bytes]:
    for start in range(0, size, LARGE_BYTES):
        yield os.pread(descriptor, min(LARGE_BYTES, size - start), start)


def _set_time(path: str, time_ns: int | None = None) -> None:
    os.utime(path, ns=(time_ns or time.time_ns(),) * 2)  # the kernel's own times are too coarse to order records
