"""GPU memory statistics and detection of out-of-memory errors."""

import contextlib
from typing import NamedTuple

import torch


class DeviceMemory(NamedTuple):
    """Memory statistics of torch's GPU allocator, in bytes.

    Attributes:
        peak: peak allocated memory since the statistics were last reset.
        usable: maximum that torch can allocate, given the memory used by other processes and libraries.
    """

    allocated: int
    peak: int
    usable: int

    @classmethod
    def of(cls, device: torch.device) -> DeviceMemory:
        """Read the current memory statistics without synchronizing the device."""
        module = torch.get_device_module(device)
        statistics = module.memory_stats_as_nested_dict(device)
        allocated, reserved = (statistics[name]["all"] for name in ("allocated_bytes", "reserved_bytes"))
        free, total = module.mem_get_info(device)
        usable = free + reserved["current"]
        with contextlib.suppress(AttributeError):  # not every backend has a per-process memory fraction
            usable = min(usable, int(total * module.get_per_process_memory_fraction(device)))
        return cls(allocated["current"], allocated["peak"], usable)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` is an out-of-memory error. The CPU allocator raises a plain `RuntimeError`."""
    is_cpu_oom = "DefaultCPUAllocator: can't allocate memory" in str(error)
    return is_cpu_oom or isinstance(error, torch.OutOfMemoryError | MemoryError)
