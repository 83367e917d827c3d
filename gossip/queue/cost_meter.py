"""Measurement of the time that a worker needs for a local step and for a message."""

from __future__ import annotations

import time
from collections import deque
from statistics import median

from gosgd.gossip.queue.copying import WeightCopier
from gosgd.gossip.transports.base import Transport

WINDOW_STEPS = 4
"""Smallest number of steps over which the cost of messages is added up."""
_LONGEST_WINDOW_STEPS = 64
"""A window without messages ends after this many steps, so that the step time is still published."""
_REMEMBERED_STEPS = 15
_REMEMBERED_WINDOWS = 5
_TRIALS = 3


def time_a_message(transport: Transport, copier: WeightCopier) -> float:
    """Return the time that the device needs to copy all weights into slots and to merge them.

    This waits for the device and uses the first slot, so it must be called before the first message. The merges have
    the weight 0 and change nothing.
    """
    word = transport.slot_word(0, exact=False, receiver=transport.me)
    assert word is not None, "a worker can read its own slots"
    slot = transport.slot(transport.me, word)
    times = []
    for _ in range(_TRIALS):
        began = time.perf_counter()
        copier.write(slot)
        merged = copier.merge(slot, weight=0.0, steps=-1)  # before step 0, no consensus error is estimated
        if merged is not None:
            merged.synchronize()
        times.append(time.perf_counter() - began)
    return min(times) * transport.blocks


class CostMeter:
    """Divides the time of the training thread into local steps and messages.

    Both results are medians of recent values. So they follow a lasting change within about twenty steps, and ignore a
    compilation, an evaluation or a checkpoint.

    Attributes:
        least_message_s: lower limit for the cost of a message. On a GPU the training thread only requests copies and
            merges, so its own time says too little; see `time_a_message`.
    """

    def __init__(self) -> None:
        self.least_message_s = 0.0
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
        return max(measured, self.least_message_s)

    def add_exchange(self, seconds: float) -> None:
        """Count time that the training thread has spent on messages."""
        self._exchange_in_step_s += seconds

    def end_step(self, now: float, transfers: int) -> bool:
        """Count a step, after its exchange. Return whether a window has ended, so that the results are new.

        Args:
            now: on the clock of `time.perf_counter`.
            transfers: number of messages that the worker has sent or merged since its start.
        """
        if self._step_ended_at is not None:
            self._step_times.append(now - self._step_ended_at - self._exchange_in_step_s)
        self._step_ended_at = now
        self._exchange_in_window_s += self._exchange_in_step_s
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
