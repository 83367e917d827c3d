"""Times the work of a CPU or a GPU."""

import time
from collections.abc import Callable

import torch

_MAX_REPEATS = 7
_ENOUGH_S = 0.5


class Stamp:
    """The moment at which a device gets to this point of the program. Taking one does not wait for a GPU."""

    def __init__(self, device: torch.device) -> None:
        self._time = time.perf_counter()
        self._event = None
        if device.type != "cpu":
            self._event = torch.Event(device, enable_timing=True)
            self._event.record(torch.accelerator.current_stream(device))

    def since(self, earlier: Stamp) -> float:
        """Wait for the device, and return the seconds between the two moments."""
        if self._event is None or earlier._event is None:
            return self._time - earlier._time
        self._event.synchronize()
        return earlier._event.elapsed_time(self._event) / 1000


def shortest_seconds(work: Callable[[], object], device: torch.device) -> float:
    """Return the shortest time of some calls, after one that may compile kernels and allocate memory."""
    work()
    times: list[float] = []
    while len(times) < _MAX_REPEATS and sum(times) < _ENOUGH_S:
        start = Stamp(device)
        work()
        times.append(Stamp(device).since(start))
    return min(times)
