"""Shares the stop signals between gosgd and the handlers that a script has installed before its training."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

from gosgd.extras.run.files.job_marks import JobMarks, Stopped
from gosgd.extras.run.process import current_process
from gosgd.utils.stop_signals import STOP_SIGNALS

Handler = Callable[[int, FrameType | None], Any]

_REPLACED = ("gosgd.", "lightning.", "pytorch_lightning.")
"""The handlers of these packages only end the training, which gosgd does with a checkpoint."""


class Interrupted(Stopped, KeyboardInterrupt):
    """Ends a script after Ctrl-C. The script may catch it as a `KeyboardInterrupt`, as under torchrun."""


def end_script(marks: JobMarks, code: int) -> NoReturn:
    """End a script whose worker has left the job. After Ctrl-C, its `except` blocks run without the strategy."""
    process = current_process()
    if process is None or marks.stop_signal() != signal.SIGINT or _is_taken(signal.SIGINT):
        raise Stopped(code)
    process.suspend_strategy(code)
    raise Interrupted(code)


class SignalHandlers:
    """Installs gosgd's handler of stop signals in one process, and calls those of the script from it.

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
        # In a second training, the installed handler is gosgd's own.
        self._of_sigterm = _handlers_of_script(signal.SIGTERM) or self._of_sigterm
        for number in STOP_SIGNALS:
            if number == signal.SIGTERM or not _is_taken(number):
                signal.signal(number, stop)

    def install_for_plain_script(self) -> None:
        """Pass the launcher's signal on to a script that runs as under torchrun, where no training calls `install`."""
        previous = signal.getsignal(signal.SIGTERM)

        def stop(number: int, frame: FrameType | None) -> None:
            if current_process() is not None and self._marks.is_plain():
                self.call_script(number, frame)
                self.end_unless_handled()
            elif callable(previous):  # it exits in the first process of a worker, and does nothing in the others
                previous(number, frame)

        signal.signal(signal.SIGTERM, stop)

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

    def end_unless_handled(self) -> None:
        """End a script for which gosgd has nothing to save, unless a handler of its own has been called."""
        if not self.were_called:
            end_script(self._marks, 0)

    @property
    def script_has_time(self) -> bool:
        """Whether the script may still make steps in order to save and end by itself."""
        return time.monotonic() < self._deadline


def _is_taken(number: int) -> bool:
    return signal.getsignal(number) is signal.SIG_IGN or bool(_handlers_of_script(number))


def _handlers_of_script(number: int) -> list[Handler]:
    installed = signal.getsignal(number)
    handlers = getattr(installed, "signal_handlers", [installed])  # Lightning combines its own with the script's
    return [one for one in handlers if callable(one) and not str(getattr(one, "__module__", "")).startswith(_REPLACED)]
