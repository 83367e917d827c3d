"""Shares the stop signals between gosgd and the handlers that a script has installed before its training."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from gosgd.configs.support.stop_signals import STOP_SIGNALS
from gosgd.trainers.user_scripts.files.job_marks import JobMarks

Handler = Callable[[int, FrameType | None], Any]

_REPLACED = ("gosgd.", "lightning.", "pytorch_lightning.")
"""The handlers of these packages only end the training, which gosgd does with a checkpoint."""


class SignalHandlers:
    """The handlers of one process.

    Args:
        grace_s: the time after a signal at which the launcher kills the process.

    Attributes:
        were_called: whether a handler of the script has been told that the job stops.
    """

    def __init__(self, marks: JobMarks, grace_s: float) -> None:
        self._marks = marks
        self._grace_s = grace_s
        self._of_sigterm: list[Handler] = []
        self._deadline = 0.0
        self.were_called = False

    def install(self, stop: Handler) -> None:
        """Let `stop` handle SIGTERM, with which the launcher ends a job, and the signals that the script leaves."""
        self._of_sigterm = _handlers_of_script(signal.SIGTERM)
        for number in STOP_SIGNALS:
            is_taken = signal.getsignal(number) is signal.SIG_IGN or _handlers_of_script(number)
            if number == signal.SIGTERM or not is_taken:
                signal.signal(number, stop)

    def call_script(self, number: int, frame: FrameType | None) -> None:
        """Call the script's handlers of a signal. torchrun would have passed on the one that the launcher has got."""
        if number != signal.SIGTERM:
            return
        original = self._marks.stop_signal()
        handlers = self._of_sigterm
        if original in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT) and _handlers_of_script(original):
            number, handlers = original, _handlers_of_script(original)
        if handlers and not self.were_called:
            self.were_called, self._deadline = True, time.monotonic() + self._grace_s / 2
        for handler in handlers:
            handler(number, frame)

    @property
    def script_has_time(self) -> bool:
        """Whether the script may still make steps in order to save and end by itself."""
        return time.monotonic() < self._deadline


def _handlers_of_script(number: int) -> list[Handler]:
    installed = signal.getsignal(number)
    handlers = getattr(installed, "signal_handlers", [installed])  # Lightning combines its own with the script's
    return [one for one in handlers if callable(one) and not str(getattr(one, "__module__", "")).startswith(_REPLACED)]
