"""The shared-memory directory through which the workers on one host find each other.

Each job has a private directory with an unguessable name. Files are mapped by path rather than through
`multiprocessing.shared_memory`, whose resource tracker unlinks segments when any process of the job exits.

If the job's tensors do not fit in shared memory, they are stored in a private spill directory on disk.
"""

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
    lock,
    protect_from_cleanup,
    track_renamed_lock,
    try_lock,
    unlock,
    unlock_all,
)
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.utils.atomic_files import write_shm_text
from gosgd.utils.errors import DISK_FULL, UserError

DIRECTORY_PREFIX = "gosgd-"
SPILL_PREFIX = f"{DIRECTORY_PREFIX}tensors-"
SHM_DIR_ENV = "GOSGD_SHM_DIR"
"""Environment variable that overrides /dev/shm as the parent of the shared-memory directories."""

_OWNER_LOCK = "owner.lock"
_START_TIME_FILE = "began"
_RESERVED_RANK_PREFIX = "kept-"
_ABANDONED_RANK_PREFIX = "without-"
_SHARD_PREFIX = "shard-"
_TENSOR_LOCATION_FILE = "tensors"
"""File with the path of the on-disk directory for tensors that do not fit in shared memory. Empty if they fit."""
_TENSOR_FILE_SUFFIXES = ("slot-", "published", "initial", "fetched")
_CREATION_GRACE_S = 60  # grace period before cleanup may remove a directory that is still being created


def root() -> Path:
    return Path(os.environ.get(SHM_DIR_ENV, "/dev/shm"))


def existing_root() -> Path:
    """Return the parent of all shared-memory directories, or raise `UserError` if it does not exist."""
    root_dir = root()
    if not root_dir.is_dir():
        raise UserError(
            f"got shared-memory directory {root_dir}, which does not exist; set GOSGD_SHM_DIR to an existing directory"
        )
    return root_dir


def map_file(path: Path, size: int, create: bool = False, load: bool = True) -> mmap.mmap:
    """Memory-map a file of `size` bytes. With `load`, prefault all its pages.

    Space is reserved before mapping, so a full file system raises an error here instead of a SIGBUS later. Prefaulting
    matters because page faults during training cost 50 times as much as the copy itself.

    Raises:
        UserError: the file system is too small. The message gives the required size.
    """
    flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | (os.O_CREAT | os.O_EXCL if create else 0)
    with open_file_limit.explain_limit_errors():
        descriptor = os.open(path, flags, 0o600)
    try:
        if create:
            os.posix_fallocate(descriptor, 0, size)
        with open_file_limit.explain_limit_errors():  # mmap duplicates the file descriptor
            return mmap.mmap(descriptor, size, flags=mmap.MAP_SHARED | load * mmap.MAP_POPULATE)
    except OSError as error:
        if create:
            path.unlink(missing_ok=True)
        if error.errno in (*DISK_FULL, errno.EFBIG):
            raise UserError(out_of_space_message(path.parent, size)) from None
        raise
    finally:
        os.close(descriptor)


def out_of_space_message(where: Path, required_bytes: int) -> str:
    """Error message for a shared-memory file system in which `required_bytes` bytes do not fit."""
    try:
        usage = shutil.disk_usage(where)
        free_text, used_bytes = f"{usage.free:,} bytes free", usage.used
    except OSError:
        free_text, used_bytes = "no such directory", 0
    suggested_size = suggest_shm_size(used_bytes + required_bytes)
    return (
        f"shared memory: got {free_text} in {where}, expected {required_bytes:,} bytes; enlarge it (docker run"
        f" --shm-size={suggested_size}, mount -o remount,size={suggested_size}), use fewer workers, or set"
        " GOSGD_SHM_DIR to a larger memory-backed directory"
    )


def suggest_shm_size(required_bytes: int) -> str:
    """Suggest a `--shm-size` value, with headroom for the extra message buffers allocated when peers stall."""
    return f"{math.ceil(1.5 * required_bytes / 2**30)}g"


@dataclass(frozen=True)
class ShmDirectory:
    """A job's shared-memory directory on this host."""

    path: Path
    capacity: int  # maximum number of workers alive at once
    founders: int  # number of initial workers

    @classmethod
    def find_or_create(cls, token: str, capacity: int, founders: int) -> ShmDirectory:
        """Open or create the job's directory on this host. `token` is an unguessable name that all workers share."""
        path = root() / f"{DIRECTORY_PREFIX}{token}"
        while not path.is_dir():
            try:
                return cls.create(capacity, founders, token)
            except FileExistsError:
                continue
        directory = cls.open(path)
        # Protect the directory from cleanup: its creator may have exited, and this process holds no other lock yet.
        lock(path / f"opened-{secrets.token_hex(8)}.lock")
        protect_from_cleanup(path)
        return directory

    def shard_directory(self, index: int) -> ShmDirectory:
        """Return the subdirectory for the processes that hold model shard `index`, creating it if necessary."""
        path = self.path / f"{_SHARD_PREFIX}{index}"
        temp_dir = self.path / f".{_SHARD_PREFIX}{secrets.token_hex(12)}"
        if not path.is_dir():
            _init_directory(temp_dir, self.capacity, self.founders)
            try:
                temp_dir.rename(path)
            except OSError:  # another process has created it
                shutil.rmtree(temp_dir)
        return ShmDirectory(path, self.capacity, self.founders)

    def top_level_directory(self) -> ShmDirectory:
        """Return the job's top-level directory: the parent of a shard's subdirectory, otherwise `self`."""
        return replace(self, path=self.path.parent) if self.path.name.startswith(_SHARD_PREFIX) else self

    def file(self, member: WorkerId, kind: str) -> Path:
        folder = self.tensors if kind.startswith(_TENSOR_FILE_SUFFIXES) else self.path
        return folder / f"{member.rank}-{member.generation}.{kind}"

    def glob(self, pattern: str) -> list[Path]:
        """Return the job's files that match a pattern, including files in the on-disk spill directory."""
        return [path for folder in {self.path, self.tensors} for path in folder.glob(pattern)]

    @property
    def tensors(self) -> Path:
        """Directory of the memory-mapped tensor files: `path`, or a directory on disk if shared memory is too small."""
        top_dir = self.top_level_directory().path
        spill_dir = _spill_directory(top_dir)
        if spill_dir is None:
            return self.path
        folder = spill_dir / self.path.relative_to(top_dir)
        if folder != spill_dir:
            with contextlib.suppress(FileNotFoundError):  # the job has ended
                folder.mkdir(mode=0o700, exist_ok=True)
        return folder

    def has_tensor_location(self) -> bool:
        """Return whether any process has already decided if the job's tensors go to shared memory or to disk."""
        return (self.top_level_directory().path / _TENSOR_LOCATION_FILE).exists()

    def set_tensor_location(self, where: Path) -> bool:
        """Store the job's tensors under `where`, unless a location is already set. Returns whether this call set it.

        Every process must call this before mapping a tensor, so that other jobs do not delete the directory as unused.
        """
        top_dir = self.top_level_directory().path
        is_first = not self.has_tensor_location() and _propose_tensor_location(top_dir, where)
        if (spill_dir := _spill_directory(top_dir)) is not None:
            lock(spill_dir / f"opened-{secrets.token_hex(8)}.lock")
            protect_from_cleanup(spill_dir)
        return is_first

    def host(self) -> str:
        """Return the random id that distinguishes this host from the job's other hosts."""
        return str(json.loads((self.path / "job.json").read_text())["host"])

    @classmethod
    def create(cls, capacity: int, founders: int, token: str = "") -> ShmDirectory:
        """Create a private directory with an unguessable name, after removing stale directories of earlier jobs."""
        parent_dir = existing_root()
        remove_stale()
        token = token or secrets.token_hex(12)
        temp_dir = parent_dir / f".{DIRECTORY_PREFIX}{secrets.token_hex(12)}"
        try:
            _init_directory(temp_dir, capacity, founders)
            lock(temp_dir / _OWNER_LOCK)
            path = parent_dir / f"{DIRECTORY_PREFIX}{token}"
            temp_dir.rename(path)
            track_renamed_lock(temp_dir / _OWNER_LOCK, path / _OWNER_LOCK)
        except BaseException as error:  # including KeyboardInterrupt
            shutil.rmtree(temp_dir, ignore_errors=True)
            unlock(temp_dir / _OWNER_LOCK)
            if isinstance(error, OSError) and error.errno == errno.ENOSPC:
                raise UserError(out_of_space_message(parent_dir, 8 * capacity)) from None
            if isinstance(error, OSError) and error.errno == errno.ENOTEMPTY:
                raise FileExistsError(error.errno, "another worker has created it", str(path)) from None
            raise
        protect_from_cleanup(path)
        return cls(path, capacity, founders)

    @classmethod
    def open(cls, path: Path | str) -> ShmDirectory:
        """Open a shared-memory directory that another process on this host has created.

        Raises:
            UserError: the directory is missing, damaged or accessible to other users.
        """
        path = Path(path)
        try:
            _check_private(path)
            metadata = json.loads((path / "job.json").read_text())
            capacity, founders = metadata["capacity"], metadata["founders"]
            is_complete = (path / "board").stat().st_size == 8 * capacity
        except (OSError, UnicodeDecodeError, json.JSONDecodeError, LookupError, TypeError, RecursionError) as error:
            raise UserError(
                f"got job directory {path}, which is unreadable here ({error}); check that the job is still running,"
                " and that it was started on this host"
            ) from None
        if not (type(capacity) is type(founders) is int and 0 < founders <= capacity and is_complete):
            raise UserError(
                f"the job directory {path} is damaged or incomplete (it records {founders} of {capacity} workers);"
                " restart the job"
            )
        return cls(path, capacity, founders)

    def reserve_rank(self, rank: int) -> bool:
        """Reserve a rank for a worker that is about to start, until `release` is called or this process exits.

        Returns False if the rank is already reserved or held by a live worker.
        """
        path = self.path / f"{_RESERVED_RANK_PREFIX}{rank}.lock"
        if not try_lock(path):
            return False
        if any(is_held(file) for file in self.path.glob(f"{rank}-*.lock")):
            unlock(path)
            return False
        return True

    def abandon_rank(self, rank: int) -> None:
        """Record that the initial worker with this rank will never start, so that its peers stop waiting for it."""
        (self.path / f"{_ABANDONED_RANK_PREFIX}{rank}").touch(mode=0o600)

    def given_up(self, rank: int) -> bool:
        """Return whether the initial worker with this rank is marked as never starting."""
        return (self.top_level_directory().path / f"{_ABANDONED_RANK_PREFIX}{rank}").exists()

    def began_at(self) -> float | None:
        """Return the Unix time at which training started, or None if it is not known yet."""
        try:
            return (self.top_level_directory().path / _START_TIME_FILE).stat().st_mtime
        except FileNotFoundError:
            return None

    def record_start_time(self, timestamp: float) -> float:
        """Record a Unix time at which the job was training, and return the earliest time recorded so far."""
        marker_file = self.top_level_directory().path / _START_TIME_FILE
        with contextlib.suppress(FileExistsError):
            marker_file.touch(mode=0o600, exist_ok=False)
        if timestamp < marker_file.stat().st_mtime:
            os.utime(marker_file, (timestamp, timestamp))
        return marker_file.stat().st_mtime

    def totals_file(self, rank: int) -> Path:
        """Return the file with the text that a rank, on any host, has passed to `Transport.post_totals`."""
        return self.path / f"totals-{rank}"

    def claim(self, name: str) -> bool:
        """Atomically create a marker file. Returns True only for the first worker that uses this name."""
        try:
            (self.path / name).touch(mode=0o600, exist_ok=False)
        except FileExistsError, FileNotFoundError:  # the directory is removed when the job is over
            return False
        return True

    def ranks_in_use(self) -> set[int]:
        """Return the ranks that are reserved or held by live workers."""
        lock_names = [
            file.name.removeprefix(_RESERVED_RANK_PREFIX) for file in self.path.glob("*.lock") if is_held(file)
        ]
        worker_locks = [name for name in lock_names if name[0].isdigit()]  # skip the launcher's and server's locks
        return {int(name.partition("-")[0].partition(".")[0]) for name in worker_locks}

    def release(self) -> None:
        """Release this process's locks, and remove the directory if no other process holds a lock in it."""
        _unlock_spill_directory(self.path)
        unlock_all(self.path)
        unlock(self.path)
        if self.path.is_dir() and not in_use(self.path):
            self.remove()

    def remove(self) -> None:
        """Remove the directory and everything in it. Mappings that are still open stay valid."""
        hidden_path = self.path.with_name(f".{self.path.name}")
        try:
            self.path.rename(hidden_path)  # rename first, so that no process can add files during the removal
        except OSError:
            hidden_path = self.path
        _unlock_spill_directory(hidden_path)
        _remove_with_spill_directory(hidden_path)
        unlock(self.path / _OWNER_LOCK)
        unlock(self.path)


def _propose_tensor_location(path: Path, parent_dir: Path) -> bool:
    """Try to store the job's tensor files under `parent_dir`. Returns False if another directory was chosen first."""
    spill_dir = ""
    if parent_dir != path.parent:
        spill_dir = tempfile.mkdtemp(prefix=f".{SPILL_PREFIX}", dir=parent_dir)  # cleanup skips new dot-directories
    write_shm_text(path / _TENSOR_LOCATION_FILE, spill_dir, replace=False)
    is_first = (path / _TENSOR_LOCATION_FILE).read_text("utf-8") == spill_dir
    if spill_dir and not is_first:
        Path(spill_dir).rmdir()
    return is_first


def _spill_directory(path: Path) -> Path | None:
    try:
        spill_dir = Path((path / _TENSOR_LOCATION_FILE).read_text("utf-8"))
    except FileNotFoundError:
        return None
    return spill_dir if spill_dir.name.startswith(f".{SPILL_PREFIX}") else None


def _unlock_spill_directory(path: Path) -> None:
    if (spill_dir := _spill_directory(path)) is not None:
        unlock_all(spill_dir)
        unlock(spill_dir)


def _remove_with_spill_directory(path: Path) -> None:
    if (spill_dir := _spill_directory(path)) is not None:
        shutil.rmtree(spill_dir, ignore_errors=True)
    shutil.rmtree(path, ignore_errors=True)


def _init_directory(path: Path, capacity: int, founders: int) -> None:
    path.mkdir(mode=0o700)
    (path / "board").touch(mode=0o600)
    with (path / "board").open("r+b") as counter_file:
        os.posix_fallocate(counter_file.fileno(), 0, 8 * capacity)
    metadata = json.dumps({"capacity": capacity, "founders": founders, "host": secrets.token_hex(12)})
    write_shm_text(path / "job.json", metadata)


def _check_private(path: Path) -> None:
    stats = path.lstat()
    if not stat.S_ISDIR(stats.st_mode) or stats.st_uid != os.getuid() or stats.st_mode & 0o077:
        raise UserError(
            f"got job directory {path} of user {stats.st_uid} with mode {stat.filemode(stats.st_mode)}, expected a"
            f" directory that you (user {os.getuid()}) own with mode 0700: another user may have put files into it"
        )


def remove_stale(where: Path | None = None, prefix: str = DIRECTORY_PREFIX) -> list[Path]:
    """Remove this user's shared-memory directories that no live process uses, and return their paths."""
    where = where or root()
    removed_paths = []
    for path in [*where.glob(f"{prefix}*"), *where.glob(f".{prefix}*")]:
        try:
            file_stat = path.lstat()
            being_created = path.name.startswith(".") and time.time() - file_stat.st_mtime < _CREATION_GRACE_S
            if not stat.S_ISDIR(file_stat.st_mode) or file_stat.st_uid != os.getuid() or being_created or in_use(path):
                continue
        except OSError:
            continue
        _remove_with_spill_directory(path)
        removed_paths.append(path)
    return removed_paths


def in_use(path: Path) -> bool:
    """Return whether a live process holds a lock in the directory."""
    with contextlib.suppress(FileNotFoundError):  # another process is removing the directory
        return any(is_held(file) for file in path.glob("*.lock"))
    return False
