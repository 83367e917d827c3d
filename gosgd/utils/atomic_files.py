"""Atomic writes and appends of private files, and JSON encoding."""

import contextlib
import errno
import json
import math
import os
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gosgd.utils.guarded_folders import check_folder_of


def write_atomically[Result](
    path: Path, write: Callable[[Path], Result], flush: bool = True, *, replace: bool = True, create_folder: bool = True
) -> Result:
    """Call `write` on a temporary file next to `path`, rename that file to `path`, and return the result of `write`.

    A crash or a full disk leaves the previous file unchanged.

    Args:
        flush: whether to fsync, so that the file survives a machine crash.
        replace: if False, an existing file is kept, so the first of several writers wins.
        create_folder: pass False for the shared-memory directory, which must not be recreated after the job ends.

    Raises:
        OSError: the file cannot be written. The error's `filename` is `path`.
    """
    if create_folder:
        make_private_dir(path.parent)
    # The suffix is random because a PID is not unique across threads, containers and hosts.
    temp_path = path.with_name(f".{path.name}.{secrets.token_hex(6)}")
    try:
        os.close(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        result = write(temp_path)
        if flush:
            with temp_path.open("rb") as file:
                os.fsync(file.fileno())
        check_folder_of(path)
        if replace:
            temp_path.replace(path)
        else:
            rename_if_absent(temp_path, path)
        if flush:
            _fsync_directory(path.parent)
    except BaseException as error:
        with contextlib.suppress(OSError):
            temp_path.unlink()
        if isinstance(error, OSError) and error.errno and error.filename in (None, str(temp_path)):
            error.filename = str(path)
        raise
    return result


def write_shm_text(path: Path, text: str, replace: bool = True) -> None:
    """Atomically write a file in a shared-memory directory. Does nothing if the job has ended and removed it."""
    with contextlib.suppress(FileNotFoundError):
        write_atomically(
            path, lambda temp_path: temp_path.write_text(text, "utf-8"), False, replace=replace, create_folder=False
        )


def rename_if_absent(temp_path: Path, path: Path) -> None:
    """Move a complete temporary file to `path`. If `path` already exists, only delete the temporary file."""
    try:
        os.link(temp_path, path)
    except FileExistsError:
        pass
    finally:
        temp_path.unlink()


def to_json(value: Any, indent: int | None = None) -> str:
    """Encode a value as standard JSON, with null in place of NaN and infinities."""
    try:
        return json.dumps(value, indent=indent, allow_nan=False)
    except ValueError:
        return json.dumps(_replace_non_finite(value), indent=indent, allow_nan=False)


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _replace_non_finite(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_non_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def make_private_dir(path: Path) -> Path:
    """Create a directory with mode 0700. An existing directory keeps its permissions."""
    check_folder_of(path)
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    return path


def append_line(path: Path, text: str) -> None:
    """Append a line to a file that only its owner can read.

    Raises:
        OSError: the line cannot be written; the file is unchanged.
    """
    descriptor = open_to_append(path)
    try:
        append(descriptor, f"{text}\n".encode())
    finally:
        os.close(descriptor)


def open_to_append(path: Path) -> int:
    """Open a file descriptor for `append`. A new file is readable only by its owner."""
    check_folder_of(path)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


def append(descriptor: int, line: bytes) -> None:
    """Append a line with a single write, so that lines from different processes do not interleave.

    Raises:
        OSError: the line cannot be written; the file is unchanged.
    """
    written = os.write(descriptor, line)
    if written < len(line):  # the disk is full
        os.ftruncate(descriptor, os.fstat(descriptor).st_size - written)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _fsync_directory(folder: Path) -> None:
    """Flush a folder to disk, so that a rename in it survives a power failure."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some file systems do not support this
            raise
    finally:
        os.close(descriptor)
