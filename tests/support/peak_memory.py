"""The rise of a process's peak memory during a call, which includes allocations of torch, Python and all threads."""

import ctypes
from collections.abc import Callable

from benchmarks.common import peak_memory

_M_MMAP_THRESHOLD = -3


def peak_rise(action: Callable[[], object]) -> int:
    """Return by how many bytes the resident memory exceeded its earlier size. Call it in a process of its own."""
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_MMAP_THRESHOLD, 1 << 17)  # otherwise malloc keeps freed blocks, and their reuse is not seen
    libc.malloc_trim(0)
    before = peak_memory.reset()
    action()
    return peak_memory.peak() - before
