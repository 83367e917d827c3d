"""Job directory: files in shared memory through which the workers of one host find each other.

A job is a directory with an unguessable name that only its user can enter. Files are mapped by path rather than through
`multiprocessing.shared_memory`, whose tracker unlinks segments when any process of the job exits.

If the tensors of a job do not fit beside its other files, they lie in a second private directory, on a disk.
"""

from __future__ import annotations

import contextlib
import errno
import json
import math
import mmap
import os
import secrets
import shutil
import stat
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path

from gosgd.gossip.communication.membership import open_file_limit
from gosgd.gossip.communication.membership.liveness_locks import (
    is_held,
    keep,
    lock,
    renamed,
    try_lock,
    unlock,
    unlock_all,
)
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.utils.atomic_files import write_text_in_job
from gosgd.utils.errors import DISK_FULL, UserError

PREFIX = "gosgd-"
SECOND_PREFIX = f"{PREFIX}tensors-"
SHM_DIR = "GOSGD_SHM_DIR"
"""Environment variable with the folder for job directories, if that is not /dev/shm."""

_OWNER = "owner.lock"
_BEGAN = "began"
_KEPT = "kept-"
_WITHOUT = "without-"
_SHARD = "shard-"
_TENSORS = "tensors"
"""File that names the second directory. It is empty if the tensors are in the job directory."""
_KINDS_WITH_TENSORS = ("slot-", "published", "initial", "fetched")
_BUILDING_S = 60  # a directory that another process is creating is not removed within this time


def root() -> Path:
    """Folder of the job directories: $GOSGD_SHM_DIR, or /dev/shm."""
    return Path(os.environ.get(SHM_DIR, "/dev/shm"))


def existing_root() -> Path:
    """Return `root`.

    Raises:
        UserError: it does not exist.
    """
    where = root()
    if not where.is_dir():
        raise UserError(
            f"got shared-memory directory {where}, which does not exist; set GOSGD_SHM_DIR to an existing directory"
        )
    return where


def map_file(path: Path, size: int, create: bool = False, load: bool = True) -> mmap.mmap:
    """Map a file of `size` bytes and load all its pages; without `load`, only those that are read.

    Space is reserved before it is mapped: a file system that is too small is an error here, not a SIGBUS later. Pages
    are touched now because a first touch during training costs 50 times the copy itself.

    Raises:
        UserError: the file system has no room; the message names the bytes needed.
    """
    flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | (os.O_CREAT | os.O_EXCL if create else 0)
    with open_file_limit.explained():
        descriptor = os.open(path, flags, 0o600)
    try:
        if create:
            os.posix_fallocate(descriptor, 0, size)
        with open_file_limit.explained():  # a mapping keeps its file open
            return mmap.mmap(descriptor, size, flags=mmap.MAP_SHARED | load * mmap.MAP_POPULATE)
    except OSError as error:
        if create:
            path.unlink(missing_ok=True)
        if error.errno in (*DISK_FULL, errno.EFBIG):
            raise UserError(no_room(path.parent, size)) from None
        raise
    finally:
        os.close(descriptor)


def no_room(where: Path, needed: int) -> str:
    """Error message for a shared-memory file system in which `needed` bytes do not fit."""
    try:
        usage = shutil.disk_usage(where)
        free, used = f"{usage.free:,} bytes free", usage.used
    except OSError:
        free, used = "no such directory", 0
    enough = enough_for(used + needed)
    return (
        f"shared memory: got {free} in {where}, expected {needed:,} bytes; enlarge it (docker run --shm-size={enough},"
        f" mount -o remount,size={enough}), use fewer workers, or set GOSGD_SHM_DIR to a larger memory-backed directory"
    )


def enough_for(needed: int) -> str:
    """Return a size for `--shm-size`, with a margin for the message slots that workers add when peers stop."""
    return f"{math.ceil(1.5 * needed / 2**30)}g"


@dataclass(frozen=True)
class ShmDirectory:
    """One job's directory.

    Attributes:
        path: the directory itself.
        capacity: number of members that can be alive at once.
        founders: number of workers that start the job and share its mass.
    """

    path: Path
    capacity: int
    founders: int

    @classmethod
    def find_or_create(cls, token: str, capacity: int, founders: int) -> ShmDirectory:
        """The directory that all workers on this host share; the first worker creates it.

        Args:
            token: unguessable, the same for all workers of the job.
        """
        path = root() / f"{PREFIX}{token}"
        while not path.is_dir():
            try:
                return cls.create(capacity, founders, token)
            except FileExistsError:
                continue
        found = cls.open(path)
        # Its creator may have ended, and this process has no other lock in it until it joins the job.
        lock(path / f"opened-{secrets.token_hex(8)}.lock")
        keep(path)
        return found

    def of_shard(self, index: int) -> ShmDirectory:
        """The directory for one shard of all replicas, inside this one; the first process that needs it creates it."""
        path = self.path / f"{_SHARD}{index}"
        building = self.path / f".{_SHARD}{secrets.token_hex(12)}"
        if not path.is_dir():
            _fill(building, self.capacity, self.founders)
            try:
                building.rename(path)
            except OSError:  # another process has created it
                shutil.rmtree(building)
        return ShmDirectory(path, self.capacity, self.founders)

    def of_all_shards(self) -> ShmDirectory:
        """The directory that contains this one if this is for one shard, else this one."""
        return replace(self, path=self.path.parent) if self.path.name.startswith(_SHARD) else self

    def file(self, member: WorkerId, kind: str) -> Path:
        """Return the path of one of a member's files."""
        folder = self.tensors if kind.startswith(_KINDS_WITH_TENSORS) else self.path
        return folder / f"{member.rank}-{member.generation}.{kind}"

    def glob(self, pattern: str) -> list[Path]:
        """Return the files of the job that match a pattern, including those with tensors."""
        return [path for folder in {self.path, self.tensors} for path in folder.glob(pattern)]

    @property
    def tensors(self) -> Path:
        """The folder for messages, published weights and other tensors; see `place_tensors`."""
        whole = self.of_all_shards().path
        second = _second_directory(whole)
        if second is None:
            return self.path
        folder = second / self.path.relative_to(whole)
        if folder != second:
            with contextlib.suppress(FileNotFoundError):  # the job has ended
                folder.mkdir(mode=0o700, exist_ok=True)
        return folder

    def has_place_for_tensors(self) -> bool:
        """Return whether a process has called `place_tensors`."""
        return (self.of_all_shards().path / _TENSORS).exists()

    def place_tensors(self, where: Path) -> bool:
        """Keep the tensors of the job under `where`, unless a process has chosen before. Return whether none has.

        Every process calls this before it maps a tensor. Its lock keeps `remove_stale` away from a second directory.
        """
        whole = self.of_all_shards().path
        is_first = not self.has_place_for_tensors() and _propose_place(whole, where)
        if (second := _second_directory(whole)) is not None:
            lock(second / f"opened-{secrets.token_hex(8)}.lock")
            keep(second)
        return is_first

    def host(self) -> str:
        """Identifier of this host's directory among those of other hosts with the same token."""
        return str(json.loads((self.path / "job.json").read_text())["host"])

    @classmethod
    def create(cls, capacity: int, founders: int, token: str = "") -> ShmDirectory:
        """Create a private directory with an unguessable name; directories of ended jobs are removed first."""
        where = existing_root()
        remove_stale()
        token = token or secrets.token_hex(12)
        building = where / f".{PREFIX}{secrets.token_hex(12)}"
        try:
            _fill(building, capacity, founders)
            lock(building / _OWNER)
            path = where / f"{PREFIX}{token}"
            building.rename(path)
            renamed(building / _OWNER, path / _OWNER)
        except BaseException as error:  # including KeyboardInterrupt
            shutil.rmtree(building, ignore_errors=True)
            unlock(building / _OWNER)
            if isinstance(error, OSError) and error.errno == errno.ENOSPC:
                raise UserError(no_room(where, 8 * capacity)) from None
            if isinstance(error, OSError) and error.errno == errno.ENOTEMPTY:
                raise FileExistsError(error.errno, "another worker has created it", str(path)) from None
            raise
        keep(path)
        return cls(path, capacity, founders)

    @classmethod
    def open(cls, path: Path | str) -> ShmDirectory:
        """Open a job directory that another process of this host has created.

        Raises:
            UserError: there is none at `path`, or other users can write to it.
        """
        path = Path(path)
        try:
            _check_private(path)
            known = json.loads((path / "job.json").read_text())
            capacity, founders = known["capacity"], known["founders"]
            whole = (path / "board").stat().st_size == 8 * capacity
        except (OSError, UnicodeDecodeError, json.JSONDecodeError, LookupError, TypeError, RecursionError) as error:
            raise UserError(
                f"got job directory {path}, which is unreadable here ({error}); check that the job is still running,"
                " and that it was started on this host"
            ) from None
        if not (type(capacity) is type(founders) is int and 0 < founders <= capacity and whole):
            raise UserError(
                f"the job directory {path} is damaged or incomplete (it records {founders} of {capacity} workers);"
                " restart the job"
            )
        return cls(path, capacity, founders)

    def reserve_rank(self, rank: int) -> bool:
        """Reserve a rank for a worker that will start, until `release` or the end of this process.

        Returns:
            False if it is reserved already, or a living worker has it.
        """
        path = self.path / f"{_KEPT}{rank}.lock"
        if not try_lock(path):
            return False
        if any(is_held(file) for file in self.path.glob(f"{rank}-*.lock")):
            unlock(path)
            return False
        return True

    def give_up(self, rank: int) -> None:
        """Record that the founder of a rank will not start, so that no worker waits for it."""
        (self.path / f"{_WITHOUT}{rank}").touch(mode=0o600)

    def given_up(self, rank: int) -> bool:
        """Whether the founder of a rank will not start."""
        return (self.of_all_shards().path / f"{_WITHOUT}{rank}").exists()

    def began_at(self) -> float | None:
        """Return when the job began to train, in seconds since 1970, or None if that is not known yet."""
        try:
            return (self.of_all_shards().path / _BEGAN).stat().st_mtime
        except FileNotFoundError:
            return None

    def record_beginning(self, moment: float) -> float:
        """Record that the job was training at a time in seconds since 1970, and return the earliest such time."""
        mark = self.of_all_shards().path / _BEGAN
        with contextlib.suppress(FileExistsError):
            mark.touch(mode=0o600, exist_ok=False)
        if moment < mark.stat().st_mtime:
            os.utime(mark, (moment, moment))
        return mark.stat().st_mtime

    def claim(self, name: str) -> bool:
        """Whether no other worker has called this with the same name before."""
        try:
            (self.path / name).touch(mode=0o600, exist_ok=False)
        except (FileExistsError, FileNotFoundError):  # the directory is removed when the job is over
            return False
        return True

    def ranks_in_use(self) -> set[int]:
        """Ranks of living workers, and reserved ranks."""
        names = [file.name.removeprefix(_KEPT) for file in self.path.glob("*.lock") if is_held(file)]
        numbered = [name for name in names if name[0].isdigit()]  # not the locks of the launcher and the server
        return {int(name.partition("-")[0].partition(".")[0]) for name in numbered}

    def release(self) -> None:
        """Release this process's locks in the directory, and remove the directory if no other process has one."""
        _unlock_second_directory(self.path)
        unlock_all(self.path)
        unlock(self.path)
        if self.path.is_dir() and not in_use(self.path):
            self.remove()

    def remove(self) -> None:
        """Remove the directory and everything in it. Mappings that are still open stay valid."""
        hidden = self.path.with_name(f".{self.path.name}")
        try:
            self.path.rename(hidden)  # first, so that no process can add further files
        except OSError:
            hidden = self.path
        _unlock_second_directory(hidden)
        _remove(hidden)
        unlock(self.path / _OWNER)
        unlock(self.path)


def _propose_place(path: Path, where: Path) -> bool:
    """Record where the tensors of a job directory lie, and return whether this proposal has been the first."""
    second = ""
    if where != path.parent:
        second = tempfile.mkdtemp(prefix=f".{SECOND_PREFIX}", dir=where)  # the dot protects it until it has a lock
    write_text_in_job(path / _TENSORS, second, replace=False)
    is_first = (path / _TENSORS).read_text() == second
    if second and not is_first:
        Path(second).rmdir()
    return is_first


def _second_directory(path: Path) -> Path | None:
    try:
        second = Path((path / _TENSORS).read_text())
    except FileNotFoundError:
        return None
    return second if second.name.startswith(f".{SECOND_PREFIX}") else None


def _unlock_second_directory(path: Path) -> None:
    if (second := _second_directory(path)) is not None:
        unlock_all(second)
        unlock(second)


def _remove(path: Path) -> None:
    if (second := _second_directory(path)) is not None:
        shutil.rmtree(second, ignore_errors=True)
    shutil.rmtree(path, ignore_errors=True)


def _fill(path: Path, capacity: int, founders: int) -> None:
    """Create a directory with the files that every job has."""
    path.mkdir(mode=0o700)
    (path / "board").touch(mode=0o600)
    with (path / "board").open("r+b") as board:
        os.posix_fallocate(board.fileno(), 0, 8 * capacity)
    about = json.dumps({"capacity": capacity, "founders": founders, "host": secrets.token_hex(12)})
    write_text_in_job(path / "job.json", about)


def _check_private(path: Path) -> None:
    state = path.lstat()
    if not stat.S_ISDIR(state.st_mode) or state.st_uid != os.getuid() or state.st_mode & 0o077:
        raise UserError(
            f"got job directory {path} of user {state.st_uid} with mode {stat.filemode(state.st_mode)}, expected a"
            f" directory that you (user {os.getuid()}) own with mode 0700: another user may have put files into it"
        )


def remove_stale(where: Path | None = None, prefix: str = PREFIX) -> list[Path]:
    """Remove this user's job directories without a living process from a folder, by default `root`; return them."""
    where = where or root()
    removed = []
    for path in [*where.glob(f"{prefix}*"), *where.glob(f".{prefix}*")]:
        try:
            state = path.lstat()
            being_made = path.name.startswith(".") and time.time() - state.st_mtime < _BUILDING_S
            if not stat.S_ISDIR(state.st_mode) or state.st_uid != os.getuid() or being_made or in_use(path):
                continue
        except OSError:
            continue
        _remove(path)
        removed.append(path)
    return removed


def in_use(path: Path) -> bool:
    """Whether a living process holds a lock in a job directory."""
    with contextlib.suppress(FileNotFoundError):  # another process is removing the directory
        return any(is_held(file) for file in path.glob("*.lock"))
    return False
