"""Creates files that exist only in memory, and disappear with their last descriptor."""

import ctypes
import os

_CLOSE_ON_EXEC = 1


def create_memory_file(name: str) -> int:
    """Return the descriptor of an empty file. This calls libc, because conda's Python has no `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
