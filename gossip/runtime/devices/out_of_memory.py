"""How much memory a GPU has left, and how a failed allocation shows on any device."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

import torch


class DeviceMemory(NamedTuple):
    """The memory of torch's allocator on a GPU, in bytes.

    Attributes:
        peak: the most that has been allocated, since the start or since the script has reset the statistics.
        usable: the most that can be allocated, beside other processes and libraries.
    """

    allocated: int
    peak: int
    usable: int

    @classmethod
    def of(cls, device: torch.device) -> DeviceMemory:
        """Read the present figures. This does not wait for the device."""
        module = torch.get_device_module(device)
        statistics = module.memory_stats_as_nested_dict(device)
        allocated, reserved = (statistics[name]["all"] for name in ("allocated_bytes", "reserved_bytes"))
        free, total = module.mem_get_info(device)
        usable = free + reserved["current"]
        with contextlib.suppress(AttributeError):  # not every backend can be limited
            usable = min(usable, int(total * module.get_per_process_memory_fraction(device)))
        return cls(allocated["current"], allocated["peak"], usable)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed. The allocator of the CPU raises a plain `RuntimeError`."""
    is_of_cpu = "DefaultCPUAllocator: can't allocate memory" in str(error)
    return is_of_cpu or isinstance(error, torch.OutOfMemoryError | MemoryError)
