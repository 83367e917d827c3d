"""The rise of a process's peak memory during a call, which includes allocations of torch, Python and all threads."""

import ctypes
import re
from collections.abc import Callable
from pathlib import Path

_M_MMAP_THRESHOLD = -3


def _status(name: str) -> int:
    return 1024 * int(re.search(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def peak_rise(action: Callable[[], object]) -> int:
    """Return by how many bytes the resident memory exceeded its earlier size. Call it in a process of its own."""
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_MMAP_THRESHOLD, 1 << 17)  # otherwise malloc keeps freed blocks, and their reuse is not seen
    libc.malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = _status("VmRSS")
    action()
    return _status("VmHWM") - before
