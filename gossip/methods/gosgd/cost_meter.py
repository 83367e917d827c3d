"""Measurement of the time that a worker needs for a local step and for a message."""

from __future__ import annotations

from collections import deque
from statistics import median

from gosgd.gossip.communication.queue.device_timer import DeviceTimer

WINDOW_STEPS = 4
"""Smallest number of steps over which the cost of messages is added up."""
_LONGEST_WINDOW_STEPS = 64
"""A window without messages ends after this many steps, so that the step time is still published."""
_REMEMBERED_STEPS = 15
_REMEMBERED_WINDOWS = 5


class CostMeter:
    """Divides the time of the training thread into local steps and messages.

    Both results are medians of recent values. So they follow a lasting change within about twenty steps, and ignore a
    compilation, an evaluation or a checkpoint.

    Args:
        device: the times of a GPU, if the weights are on one. Host and GPU work side by side, so the slower one counts.
    """

    def __init__(self, device: DeviceTimer | None = None) -> None:
        self._device = device
        self._step_times: deque[float] = deque(maxlen=_REMEMBERED_STEPS)
        self._message_costs: deque[float] = deque(maxlen=_REMEMBERED_WINDOWS)
        self._step_ended_at: float | None = None
        self._exchange_in_step_s = 0.0
        self._exchange_in_window_s = 0.0
        self._steps_in_window = 0
        self._transfers_before_window = 0

    @property
    def step_s(self) -> float:
        """Duration of a local step without the exchange. It is known once a window has ended."""
        return median(self._step_times)

    @property
    def message_s(self) -> float:
        """Time that it takes to send one message and to merge one."""
        measured = median(self._message_costs) if self._message_costs else 0.0
        return measured if self._device is None else max(measured, self._device.message_s)

    def add_exchange(self, seconds: float) -> None:
        """Count time that the training thread has spent on messages."""
        self._exchange_in_step_s += seconds

    def end_step(self, now: float, transfers: int) -> bool:
        """Count a step, after its exchange. Return whether a window has ended, so that the results are new.

        Args:
            now: on the clock of `time.perf_counter`.
            transfers: number of messages that the worker has sent or merged since its start.
        """
        waited_s, merging_s = (0.0, 0.0) if self._device is None else self._device.end_step()
        exchange_s = self._exchange_in_step_s - waited_s
        if self._step_ended_at is not None:
            self._step_times.append(now - self._step_ended_at - max(exchange_s, merging_s))
        self._step_ended_at = now
        self._exchange_in_window_s += exchange_s
        self._exchange_in_step_s = 0.0
        self._steps_in_window += 1

        messages = (transfers - self._transfers_before_window) / 2
        if self._steps_in_window < (WINDOW_STEPS if messages >= 1 else _LONGEST_WINDOW_STEPS):
            return False
        if messages >= 1:
            self._message_costs.append(self._exchange_in_window_s / messages)
        self._exchange_in_window_s = 0.0
        self._steps_in_window = 0
        self._transfers_before_window = transfers
        return True
