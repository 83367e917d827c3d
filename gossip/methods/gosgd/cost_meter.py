"""Measures a worker's time per local step and per message."""

from collections import deque
from statistics import median

from gosgd.gossip.communication.queue.device_timer import DeviceTimer

WINDOW_STEPS = 4
"""Minimum length, in steps, of the window over which the message cost is averaged."""
_MAX_WINDOW_STEPS = 64
"""Report the step time after at most this many steps, even if there has been no message to time."""
_STEP_HISTORY_SIZE = 15
_WINDOW_HISTORY_SIZE = 5


class CostMeter:
    """Splits the training thread's time into computation and communication.

    Both estimates are running medians, so they track a lasting change within about twenty steps but ignore outliers
    such as compilation, evaluation or checkpointing.

    Args:
        device: GPU timer, if the model is on a GPU. Host and GPU run concurrently, so the longer time is used.
    """

    def __init__(self, device: DeviceTimer | None = None) -> None:
        self._device = device
        self._step_times: deque[float] = deque(maxlen=_STEP_HISTORY_SIZE)
        self._message_costs: deque[float] = deque(maxlen=_WINDOW_HISTORY_SIZE)
        self._step_ended_at: float | None = None
        self._exchange_in_step_s = 0.0
        self._exchange_in_window_s = 0.0
        self._steps_in_window = 0
        self._transfers_before_window = 0

    @property
    def step_s(self) -> float:
        """Median duration of a step, excluding communication. Available once `end_step` has returned True."""
        return median(self._step_times)

    @property
    def message_s(self) -> float:
        """Combined time to send one message and merge one message."""
        host_s = median(self._message_costs) if self._message_costs else 0.0
        return host_s if self._device is None else max(host_s, self._device.message_s)

    def add_exchange_time(self, seconds: float) -> None:
        self._exchange_in_step_s += seconds

    def end_step(self, now: float, transfer_count: int) -> bool:
        """Record the end of a training step. Return True every few steps, when new timing estimates are ready.

        Args:
            now: the time on the job's clock.
            transfer_count: number of messages that the worker has sent or merged since its start.
        """
        waited_s, merging_s = (0.0, 0.0) if self._device is None else self._device.end_step()
        exchange_s = self._exchange_in_step_s - waited_s
        if self._step_ended_at is not None:
            self._step_times.append(now - self._step_ended_at - max(exchange_s, merging_s))
        self._step_ended_at = now
        self._exchange_in_window_s += exchange_s
        self._exchange_in_step_s = 0.0
        self._steps_in_window += 1

        num_messages = (transfer_count - self._transfers_before_window) / 2
        if self._steps_in_window < (WINDOW_STEPS if num_messages >= 1 else _MAX_WINDOW_STEPS):
            return False
        if num_messages >= 1:
            self._message_costs.append(self._exchange_in_window_s / num_messages)
        self._exchange_in_window_s = 0.0
        self._steps_in_window = 0
        self._transfers_before_window = transfer_count
        return True
