"""Limit of open files, which matters because a worker maps several files of every other worker."""

from __future__ import annotations

import contextlib
import errno
import resource
from collections.abc import Iterator

from gosgd.utils.errors import UserError

_MOST = 65536
_OWN = 24
"""Files that a worker opens for itself: streams, logs, metrics, job directory and data."""
_PER_PEER = 3
"""Files that it opens of each other worker besides the slots: control words, lock and snapshots."""
_REMEDY = "raise the hard limit (ulimit -Hn, docker run --ulimit nofile=65536) or use fewer workers"
_USED_UP = (errno.EMFILE, errno.ENFILE)


class TooManyFilesError(OSError, UserError):
    """The limit of open files is too low for the job."""

    def __str__(self) -> str:
        return str(self.strerror)


def raise_soft_limit() -> None:
    """Raise the soft limit of this process and its children to the hard limit: the usual 1,024 are too few."""
    here, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MOST if most == resource.RLIM_INFINITY else min(most, _MOST)
    if here != resource.RLIM_INFINITY and here < wanted:
        with contextlib.suppress(ValueError, OSError):  # some containers refuse it
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))


def check(workers: int, slots: int) -> None:
    """Check that a worker may open the files of all workers of its host.

    Args:
        workers: number on this host.
        slots: number per worker.

    Raises:
        UserError: the hard limit of open files is too low; `raise_soft_limit` raises the soft one.
    """
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    needed = _OWN + slots + (workers - 1) * (_PER_PEER + slots)
    if most != resource.RLIM_INFINITY and most < needed:
        raise UserError(
            f"got a hard limit of {most:,} open files for a process, expected {needed:,} or more for {workers} workers;"
            f" {_REMEDY}"
        )


def limit_reached(error: Exception) -> bool:
    """Whether an error is due to a limit of this process, not to the file that it tried to open."""
    return isinstance(error, OSError) and error.errno in (*_USED_UP, errno.ENOMEM)


@contextlib.contextmanager
def explained() -> Iterator[None]:
    """Replace the system's error about too many open files by a TooManyFilesError."""
    try:
        yield
    except OSError as error:
        if error.errno in _USED_UP:
            most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            text = (
                f"got {most:,} open files, the limit of this process, expected a limit high enough for all workers;"
                f" {_REMEDY}"
            )
            raise TooManyFilesError(error.errno, text) from None
        raise
