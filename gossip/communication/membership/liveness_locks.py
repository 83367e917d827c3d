"""Liveness detection with POSIX record locks, which the kernel releases when the owning process exits."""

import contextlib
import fcntl
import os
import secrets
import struct
from pathlib import Path

from gosgd.gossip.communication.membership import open_file_limit

_FLOCK_STRUCT_FORMAT = "hhqqi"  # struct flock of Linux: type, whence, start, length, pid

_locked_descriptors: dict[Path, int] = {}
"""Descriptors of locked files. Closing another descriptor of the same file would release its lock."""


def lock(path: Path) -> None:
    """Create a file and lock it until `unlock` is called or this process exits.

    Forked children (DataLoader workers) do not inherit a record lock, unlike an open-file-description lock, so a
    released lock proves that this exact process has exited. The file is locked under a temporary name first, so that
    no other process ever sees it unlocked.

    Raises:
        FileExistsError: the file exists.
    """
    temp_path = path.with_name(f".{secrets.token_hex(8)}")
    with open_file_limit.explain_limit_errors():
        descriptor = os.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.link(temp_path, path)
    except BaseException:
        os.close(descriptor)
        raise
    finally:
        temp_path.unlink(missing_ok=True)
    _locked_descriptors[path] = descriptor


def unlock(path: Path) -> None:
    descriptor = _locked_descriptors.pop(path, None)
    if descriptor is not None:
        os.close(descriptor)


def try_lock(path: Path) -> bool:
    """Lock a file, creating it if necessary. Returns False if any process, including this one, holds the lock."""
    if path in _locked_descriptors:
        return False
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        return False
    _locked_descriptors[path] = descriptor
    return True


def protect_from_cleanup(folder: Path) -> None:
    """Protect a directory from systemd-tmpfiles until `unlock` is called or this process exits.

    systemd-tmpfiles deletes old files from /tmp, but skips directories that have a BSD lock.
    """
    if folder not in _locked_descriptors:
        with contextlib.suppress(OSError):  # the file system may not support flock
            _locked_descriptors[folder] = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            fcntl.flock(_locked_descriptors[folder], fcntl.LOCK_SH)


def track_renamed_lock(path: Path, new_path: Path) -> None:
    """Record the new path of a file that this process has locked."""
    _locked_descriptors[new_path] = _locked_descriptors.pop(path)


def unlock_all(folder: Path) -> None:
    """Release this process's locks on all files in a directory."""
    for path in [path for path in _locked_descriptors if path.parent == folder]:
        unlock(path)


class LockProbe:
    """Checks whether any process holds the lock on a file, keeping the file open between checks."""

    def __init__(self, path: Path) -> None:
        self._held_by_self = path in _locked_descriptors
        with open_file_limit.explain_limit_errors():
            self._descriptor = -1 if self._held_by_self else os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def held(self) -> bool:
        """Whether the process that locked the file is alive."""
        if self._held_by_self:
            return True
        request = struct.pack(_FLOCK_STRUCT_FORMAT, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
        response = fcntl.fcntl(self._descriptor, fcntl.F_GETLK, request)
        return bool(struct.unpack(_FLOCK_STRUCT_FORMAT, response)[0] != fcntl.F_UNLCK)

    def close(self) -> None:
        if not self._held_by_self:
            os.close(self._descriptor)


def is_held(file: Path) -> bool:
    """Whether a process holds the lock on a file; False if the file does not exist."""
    with contextlib.suppress(FileNotFoundError), contextlib.closing(LockProbe(file)) as probe:
        return probe.held()
    return False
