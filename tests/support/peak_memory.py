"""Measures how much a process's peak memory rises during a call, including torch, Python and all threads."""

import ctypes
from collections.abc import Callable

from benchmarks.common import peak_memory

_M_MMAP_THRESHOLD = -3


def peak_rise(action: Callable[[], object]) -> int:
    """Return how many bytes the peak resident memory rose during `action`. Call this in a separate process."""
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_MMAP_THRESHOLD, 1 << 17)  # otherwise malloc keeps freed blocks, and reusing them would not count
    libc.malloc_trim(0)
    before = peak_memory.reset()
    action()
    return peak_memory.peak() - before
