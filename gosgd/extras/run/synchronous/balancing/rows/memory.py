"""Estimates how many batches fit in a rank's memory at once, from its peak usage in earlier steps."""

import os
import resource
from pathlib import Path

import torch

from gosgd.gossip.runtime.devices.out_of_memory import DeviceMemory
from gosgd.utils.usable_memory import available_memory

_USABLE_FRACTION = 0.85
"""Fraction of the free memory that other ranks' samples may use. The rest allows for fragmentation."""


class Room:
    """Estimates how many batches fit into a rank's memory. Create it before the first forward pass."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._resident = _resident_bytes()

    def batches(self) -> float:
        """Return how many batches' activations fit in memory. Call this between steps, after a few have run.

        The estimate is conservative: it assumes that all memory allocated during a step grows with the batch size. It
        does not reset torch's peak memory statistics, which the script may use.
        """
        device = self._device
        if device.type == "cpu":
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
            step_bytes = peak - self._resident
            processes = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
            spare = _available_bytes(processes) // processes - (peak - _resident_bytes())
        else:
            if not hasattr(torch.get_device_module(device), "mem_get_info"):
                return 1.0
            memory = DeviceMemory.of(device)
            step_bytes, spare = memory.peak - memory.allocated, memory.usable - memory.peak
        return 1 + _USABLE_FRACTION * max(0, spare) / max(1, step_bytes)


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def _available_bytes(processes: int) -> int:
    lines = dict(line.split(":") for line in Path("/proc/meminfo").read_text().splitlines())
    return min(int(lines["MemAvailable"].split()[0]) * 1024, available_memory() - processes * _resident_bytes())
