"""Times a worker's forward and backward passes. On a GPU it uses events to avoid host synchronization."""

import time
from collections.abc import Callable

import torch
from torch import Event


def timing_events(device: torch.device) -> Callable[[], Event] | None:
    """Return a function that records a timing event on the device's current stream, or None for a CPU."""
    if device.type == "cpu":
        return None

    def record() -> Event:
        event = Event(device, enable_timing=True)
        event.record(torch.accelerator.current_stream(device))
        return event

    return record


class WorkTimer:
    """Accumulates the elapsed time between pairs of `start` and `stop` calls."""

    def __init__(self, device: torch.device) -> None:
        self._record_event = timing_events(device)
        self._events: list[Event] = []
        self._cpu_elapsed_s = 0.0

    def start(self) -> None:
        self._record_timestamp(-1)

    def stop(self) -> None:
        self._record_timestamp(1)

    def _record_timestamp(self, sign: int) -> None:
        if self._record_event is None:
            self._cpu_elapsed_s += sign * time.perf_counter()
        else:
            self._events.append(self._record_event())

    def seconds(self) -> float:
        """Return the total time. This waits for the timed GPU work, so call it after the all-reduce finishes."""
        if not self._events:
            return self._cpu_elapsed_s
        self._events[-1].synchronize()
        pairs = zip(self._events[::2], self._events[1::2], strict=True)
        return sum(start.elapsed_time(end) for start, end in pairs) / 1000

    def reset(self) -> None:
        self._events.clear()
        self._cpu_elapsed_s = 0.0
