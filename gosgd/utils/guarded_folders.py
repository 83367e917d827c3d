"""Keeps a job from writing into a folder that is no longer the one that it has locked.

A path may lead to the folder of another job once the first one is deleted, so a folder is identified by its lock file.
"""

import errno
import os
from pathlib import Path

from gosgd.utils.errors import UserError

_lock_files: dict[Path, tuple[Path, os.stat_result, int]] = {}
"""Each guarded folder's lock file, its identity, and a descriptor that keeps its inode from being reused."""


class FolderLostError(UserError, OSError):
    """A guarded folder is gone or read-only. Code that tolerates a failed write also tolerates this."""


def guard(lock_file: Path) -> None:
    """From now on, let `check_folder_of` reject the paths in the folder of `lock_file`, if that file exists."""
    lock_file = lock_file.absolute()
    if lock_file.parent not in _lock_files and lock_file.exists():
        # Closing any other kind of descriptor would release this process's lock on the file.
        descriptor = os.open(lock_file, os.O_PATH | os.O_CLOEXEC)
        _lock_files[lock_file.parent] = lock_file, os.fstat(descriptor), descriptor


def unguard(folder: Path) -> None:
    if _lock_files and (entry := _lock_files.pop(folder.absolute(), None)) is not None:
        os.close(entry[-1])


def check_folder_of(path: Path) -> None:
    """Raise `FolderLostError` if `path` lies in a guarded folder in which this process must not or cannot write."""
    for folder, (lock_file, identity, _) in [*_lock_files.items()]:
        if path.absolute().is_relative_to(folder) and (problem := _find_problem(lock_file, identity)):
            raise FolderLostError(f"the run directory {folder} {problem}")


def _find_problem(lock_file: Path, identity: os.stat_result) -> str | None:
    fix = "while the job was running, so the job has stopped without saving; start it again in a directory of its own"
    try:
        if not os.path.samestat(lock_file.stat(), identity):
            return f"was replaced {fix}"
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE):  # a network file system may recover
            return None
        return f"{'has lost its file `lock`' if lock_file.parent.is_dir() else 'was deleted or moved'} {fix}"
    if not os.access(lock_file.parent, os.W_OK):
        return "has become read-only, so the job has stopped without saving; make it writable, and use --resume auto"
    return None
