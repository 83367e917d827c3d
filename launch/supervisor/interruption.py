"""Records signals such as SIGINT and SIGTERM, so that the launcher can shut its workers down gracefully."""

import signal
import time
from types import FrameType
from typing import Any, Self

from gosgd.launch.process_setup import LAUNCHER_SIGNALS

_SIGNAL_DEBOUNCE_S = 1.0
"""Signals within this window count as one stop request, because shells and systemd send two signals at once."""


class StopSignalRecorder:
    """Context manager that records stop signals instead of letting them terminate the process."""

    def __init__(self) -> None:
        self.signal = 0  # the first signal received, or 0
        self.repeat_count = 0  # number of later signals, such as a second Ctrl-C, which force an immediate kill
        self._first_signal_time = 0.0
        self._previous_handlers: dict[int, Any] = {}

    def __enter__(self) -> Self:
        self._previous_handlers = {signum: signal.getsignal(signum) for signum in LAUNCHER_SIGNALS}
        for signum, handler in self._previous_handlers.items():
            if handler is not signal.SIG_IGN:  # ignored signals, as under nohup, stay ignored
                signal.signal(signum, self.record)
        return self

    def __exit__(self, *exception: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)

    def record(self, number: int, frame: FrameType | None = None) -> None:
        now = time.monotonic()
        if not self.signal:
            self.signal = number
            self._first_signal_time = now
        elif number == signal.SIGUSR2:
            return  # SLURM scripts repeat SIGUSR2 while workers checkpoint, so repeats must not force a kill
        elif now - self._first_signal_time > _SIGNAL_DEBOUNCE_S:
            self.repeat_count += 1
        elif number == signal.SIGTERM and self.signal == signal.SIGHUP:
            self.signal = number  # if both arrive together, treat it as preemption (SIGTERM), which exits with 0
