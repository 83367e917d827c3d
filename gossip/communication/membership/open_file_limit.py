"""Raises and checks the open-file limit, which matters because a worker maps several files per peer."""

import contextlib
import errno
import resource
from collections.abc import Iterator

from gosgd.utils.errors import UserError

_MAX_OPEN_FILES = 65536
_BASE_FILE_COUNT = 24
"""File descriptors that a worker needs regardless of its peers: stdio, logs, metrics, shared memory and data."""
_FILES_PER_PEER = 3
"""File descriptors per peer, excluding message buffers: its status file, lock file and weight snapshot."""
_FIX_HINT = "raise the hard limit (ulimit -Hn, docker run --ulimit nofile=65536) or use fewer workers"
_FILE_LIMIT_ERRNOS = (errno.EMFILE, errno.ENFILE)


class TooManyFilesError(OSError, UserError):
    """The open-file limit is too low for the job."""

    def __str__(self) -> str:
        return str(self.strerror)


def raise_soft_limit() -> None:
    """Raise the soft limit of this process and its children to the hard limit: the usual 1,024 are too few."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    new_limit = _MAX_OPEN_FILES if hard_limit == resource.RLIM_INFINITY else min(hard_limit, _MAX_OPEN_FILES)
    if soft_limit != resource.RLIM_INFINITY and soft_limit < new_limit:
        with contextlib.suppress(ValueError, OSError):  # some containers forbid raising the limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard_limit))


def check_hard_limit(workers: int, slots: int) -> None:
    """Raise `UserError` if the open-file limit is too low for `workers` workers with `slots` message buffers each."""
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    required_files = _BASE_FILE_COUNT + slots + (workers - 1) * (_FILES_PER_PEER + slots)
    if hard_limit != resource.RLIM_INFINITY and hard_limit < required_files:
        raise UserError(
            f"got a hard limit of {hard_limit:,} open files for a process, expected {required_files:,} or more for"
            f" {workers} workers; {_FIX_HINT}"
        )


def limit_reached(error: Exception) -> bool:
    """Return whether an error was caused by a resource limit rather than by the file being opened."""
    return isinstance(error, OSError) and error.errno in (*_FILE_LIMIT_ERRNOS, errno.ENOMEM)


@contextlib.contextmanager
def explain_limit_errors() -> Iterator[None]:
    """Convert EMFILE and ENFILE errors into a `TooManyFilesError` that explains the fix."""
    try:
        yield
    except OSError as error:
        if error.errno in _FILE_LIMIT_ERRNOS:
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            text = (
                f"got {limit:,} open files, the limit of this process, expected a limit high enough for all workers;"
                f" {_FIX_HINT}"
            )
            raise TooManyFilesError(error.errno, text) from None
        raise
