"""Memory fence between processes that share memory.

A message's data must be visible before its ready flag. x86 keeps stores in order, but other CPUs such as ARM
reorder them and need a fence instruction, which libatomic provides.
"""

import ctypes
import ctypes.util
import platform
from collections.abc import Callable
from functools import cache

from gosgd.utils.errors import UserError

_SEQUENTIALLY_CONSISTENT = 5  # C11 memory_order_seq_cst
_STRONGLY_ORDERED_CPUS = {"x86_64", "amd64", "i686", "i386"}


def _no_op_fence() -> None:
    """No-op fence for strongly ordered CPUs. Interpreted code needs no compiler barrier either."""


@cache  # cached because `find_library` spawns a subprocess
def load(machine: str | None = None, library: str | None = None) -> Callable[[], None]:
    """Return the memory fence function for a CPU architecture.

    Args:
        machine: architecture name. Defaults to `platform.machine()`.
        library: path to libatomic. Found automatically by default.

    Raises:
        UserError: the CPU reorders stores and libatomic is not installed.
    """
    machine = machine or platform.machine()
    if machine.lower() in _STRONGLY_ORDERED_CPUS:
        return _no_op_fence
    library_name = library or ctypes.util.find_library("atomic") or "libatomic.so.1"
    try:
        thread_fence = ctypes.CDLL(library_name).atomic_thread_fence
    except (OSError, AttributeError) as error:
        raise UserError(
            f"got processor {machine!r} without a usable libatomic ({error}), which gosgd needs for memory fences on"
            " this CPU architecture; install libatomic1 (Debian) or libatomic (Fedora)"
        ) from error
    thread_fence.argtypes = [ctypes.c_int]
    thread_fence.restype = None
    return lambda: thread_fence(_SEQUENTIALLY_CONSISTENT)
