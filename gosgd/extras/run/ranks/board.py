"""The board: named records that a script's processes share, as files in their host's shared-memory job directory.

torch's `FileStore` would work on one host, but a process that is killed or suspended during a write blocks all readers.
Here, records are written atomically and no operation blocks.
"""

# Paths are strings here, because pathlib's overhead exceeds the cost of the system calls.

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
"""Shared memory that large records must leave free for small ones, without which the job cannot continue."""
_ONLY_FOR = "only-for-"
_COPIES_IN_MEMORY = 16
"""State for a restarted rank is kept in memory only if this many copies fit, as all ranks of a host may need one."""


def only_for(host: str, name: str) -> str:
    """Return the name for a record that is copied only to `host`. Its reader has to remove it."""
    return f"{_ONLY_FOR}{host}-{name}"


def is_for(host: str, name: str) -> bool:
    """Return whether the record `name` may be copied to `host`."""
    return not name.startswith(_ONLY_FOR) or name.startswith(only_for(host, ""))


class RecordChange(IntEnum):
    PUT = 0
    REPLACED = 1
    REMOVED = 2


class Board:
    """A store of named byte records. A name must not contain a slash or begin with a dot.

    Attributes:
        spill: a folder on disk for large records, which would otherwise fill the shared memory.
        on_change: called after each change made through this object, so that the change can be sent to other hosts.
        fetch: copies the newest records with a given prefix from all reachable hosts. Only journals need this.
        make_room: called to remove optional records when a write fails because the shared memory is full.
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
        """Write an immutable record unless it already exists, and return whether this call wrote it."""
        return self.put_parts(name, len(data), [data])

    def put_parts(self, name: str, size: int, parts: Iterable[Data], is_news: bool = True) -> bool:
        """Like `put`, but stream the `size` bytes from `parts` instead of holding them all in memory.

        Unless `is_news` is True, a host that lacks the record receives it only when a new connection is made.
        """
        in_memory = size <= LARGE_BYTES or (name.startswith(_ONLY_FOR) and self._has_ample_memory(size))
        temporary = self._write_temporary(parts, size) if in_memory else self._write_large_temporary(parts, size)
        on_disk = not temporary.startswith(self._prefix)
        try:
            (os.symlink if on_disk else os.link)(temporary, self._prefix + name)
        except FileExistsError:
            os.unlink(temporary)
            return False
        if not on_disk:
            os.unlink(temporary)
        if is_news:
            self.on_change(name, RecordChange.PUT)
        return True

    def _has_ample_memory(self, size: int) -> bool:
        return _COPIES_IN_MEMORY * size + _RESERVED_BYTES < min(shutil.disk_usage(self.folder).free, free_memory())

    def _write_large_temporary(self, parts: Iterable[Data], size: int) -> str:
        """Write a temporary file on disk, or in shared memory if a write fails, e.g. because of a disk quota."""
        file = self._open_on_disk(size)
        if file is None:
            return self._write_keeping_reserve(parts, size)
        remaining = iter(parts)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(os.unlink, file.name)
            with file:
                for part in remaining:
                    start = file.tell()
                    try:
                        _write_all(file.fileno(), part)
                    except OSError:
                        everything = itertools.chain(_read_prefix(file.fileno(), start), [part], remaining)
                        return self._write_keeping_reserve(everything, size)
            _set_time(file.name)
            cleanup.pop_all()
        return str(file.name)

    def _open_on_disk(self, size: int) -> io.FileIO | None:
        """Open a new file in `spill`, or return None if `size` bytes would leave too little disk for checkpoints."""
        if self.spill is not None:
            with contextlib.suppress(OSError):
                self.spill.mkdir(mode=0o700, parents=True, exist_ok=True)
                if shutil.disk_usage(self.spill).free > min(8 * size, shutil.disk_usage(self.folder).free):
                    return io.FileIO(f"{self.spill}/{secrets.token_hex(8)}", "x+")
        return None

    def check_room(self, size: int) -> None:
        """Raise a `UserError` if an optional record of `size` bytes would use the reserve of shared memory."""
        if shutil.disk_usage(self._prefix).free < size + _RESERVED_BYTES:
            raise UserError(out_of_space_message(self.folder, size + _RESERVED_BYTES))

    def _write_keeping_reserve(self, parts: Iterable[Data], size: int) -> str:
        if shutil.disk_usage(self.folder).free < size + _RESERVED_BYTES:
            disk_message = "" if self.spill is None else f"the disk of {self.spill.parent} is full, and so is the "
            raise UserError(disk_message + out_of_space_message(self.folder, size + _RESERVED_BYTES))
        return self._write_temporary(parts, size)

    def replace(self, name: str, *parts: Data) -> None:
        """Create or overwrite a mutable record. Only one process at a time may write it."""
        # Versions must increase, even if this rank's previous process ran on a host whose clock is ahead.
        version = max(time.time_ns(), (self.time_of(name) or 0) + 1) if is_versioned(name) else None
        os.replace(self._write_temporary(parts, sum(map(len, parts)), version), self._prefix + name)
        self.on_change(name, RecordChange.REPLACED)

    def store_copy(self, name: str, size: int, parts: Iterable[Data], version: int) -> None:
        """Store another host's copy of a versioned record (see `is_versioned`), unless the local copy is newer."""
        temporary = self._write_temporary(parts, size, version)
        if (self.time_of(name) or 0) < version:
            os.replace(temporary, self._prefix + name)
        else:
            os.unlink(temporary)

    def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            on_disk = os.path.realpath(self._prefix + name) if os.path.islink(self._prefix + name) else None
            os.unlink(self._prefix + name)
            if on_disk is not None:
                os.unlink(on_disk)
            self.on_change(name, RecordChange.REMOVED)

    def get(self, name: str) -> bytearray | None:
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
        """Return a copy-on-write memory map of a non-empty record, or None if the record does not exist."""
        try:
            with io.FileIO(self._prefix + name) as file:
                return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        except FileNotFoundError:
            return None

    def has(self, name: str) -> bool:
        return os.access(self._prefix + name, os.F_OK)

    def size(self, name: str) -> int:
        try:
            return os.stat(self._prefix + name).st_size
        except FileNotFoundError:
            return 0

    def names(self) -> list[str]:
        return [name for name in os.listdir(self._prefix) if not name.startswith(".")]

    def time_of(self, name: str) -> int | None:
        """Return the modification time of a record in nanoseconds, or None if it does not exist."""
        try:
            return os.stat(self._prefix + name).st_mtime_ns
        except FileNotFoundError:
            return None

    def _write_temporary(self, parts: Iterable[Data], size: int, time_ns: int | None = None) -> str:
        """Write `parts` to this thread's temporary file in shared memory, and return its path."""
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


def _read_prefix(descriptor: int, size: int) -> Iterator[bytes]:
    for start in range(0, size, LARGE_BYTES):
        yield os.pread(descriptor, min(LARGE_BYTES, size - start), start)


def _set_time(path: str, time_ns: int | None = None) -> None:
    os.utime(path, ns=(time_ns or time.time_ns(),) * 2)  # the kernel's timestamps are too coarse to order records
