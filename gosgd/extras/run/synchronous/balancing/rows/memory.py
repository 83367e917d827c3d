"""How many batches fit into the memory of a rank at once, judged by the steps that it has made."""

from __future__ import annotations

import os
import resource
from pathlib import Path

import torch

from gosgd.gossip.runtime.devices.out_of_memory import DeviceMemory
from gosgd.utils.usable_memory import available_memory

_USED = 0.85
"""The part of the free memory that further rows may take. The allocator cannot use every gap."""


class Room:
    """Estimates how many batches fit into a rank's memory. Create it before the first forward pass."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._resident = _resident_bytes()

    def batches(self) -> float:
        """Return the batches whose activations fit, after some steps. Call it between two of them.

        All that a step needs beyond the memory between steps counts as growing with the batch, which errs on the safe
        side. The script's own statistics of the peak are not reset.
        """
        device = self._device
        if device.type == "cpu":
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
            of_step = peak - self._resident
            processes = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
            spare = _available_bytes(processes) // processes - (peak - _resident_bytes())
        else:
            if not hasattr(torch.get_device_module(device), "mem_get_info"):
                return 1.0
            memory = DeviceMemory.of(device)
            of_step, spare = memory.peak - memory.allocated, memory.usable - memory.peak
        return 1 + _USED * max(0, spare) / max(1, of_step)


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def _available_bytes(processes: int) -> int:
    lines = dict(line.split(":") for line in Path("/proc/meminfo").read_text().splitlines())
    return min(int(lines["MemAvailable"].split()[0]) * 1024, available_memory() - processes * _resident_bytes())
