"""Shares stop signals between gosgd's handler and the handlers that a script installed before training."""

import signal
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

from gosgd.extras.run.files.job_marks import JobMarks, Stopped
from gosgd.extras.run.process import current_process
from gosgd.utils.stop_signals import STOP_SIGNALS

Handler = Callable[[int, FrameType | None], Any]

_REPLACED_PACKAGES = ("gosgd.", "lightning.", "pytorch_lightning.")
"""Packages whose signal handlers gosgd replaces. They only end training, which gosgd does itself with a checkpoint."""


class Interrupted(Stopped, KeyboardInterrupt):
    """Ends a script after Ctrl-C. The script may catch it as a `KeyboardInterrupt`, as under torchrun."""


def end_script(marks: JobMarks, code: int) -> NoReturn:
    """End a script whose worker has left the job. After Ctrl-C, its `except` blocks run with unmodified torch."""
    process = current_process()
    if process is None or marks.stop_signal() != signal.SIGINT or _is_handled_or_ignored(signal.SIGINT):
        raise Stopped(code)
    process.suspend_strategy(code)
    raise Interrupted(code)


class SignalHandlers:
    """Installs gosgd's handler for stop signals, and forwards the signals to the script's own handlers.

    `grace_s` is the time from a stop signal until the launcher kills the process.
    """

    def __init__(self, marks: JobMarks, grace_s: float) -> None:
        self._marks = marks
        self._grace_s = grace_s
        self._sigterm_handlers: list[Handler] = []
        self._deadline = 0.0
        self.were_called = False  # whether any of the script's handlers has been called for the shutdown

    def install(self, stop: Handler) -> None:
        """Install `stop` for SIGTERM, which the launcher sends, and for stop signals that the script leaves alone."""
        # In a second training phase the installed handler is gosgd's, so keep the script's handlers found earlier.
        self._sigterm_handlers = _script_handlers(signal.SIGTERM) or self._sigterm_handlers
        for number in STOP_SIGNALS:
            if number == signal.SIGTERM or not _is_handled_or_ignored(number):
                signal.signal(number, stop)

    def install_for_plain_script(self) -> None:
        """Forward the launcher's signal to a script that runs as under torchrun, where `install` is never called."""
        previous = signal.getsignal(signal.SIGTERM)

        def stop(number: int, frame: FrameType | None) -> None:
            if current_process() is not None and self._marks.is_plain():
                self.call_script(number, frame)
                self.end_unless_handled()
            elif callable(previous):
                # The previous handler exits in a worker's first process, and does nothing in the others.
                previous(number, frame)

        signal.signal(signal.SIGTERM, stop)

    def call_script(self, number: int, frame: FrameType | None) -> None:
        """On SIGTERM, call the script's handlers for the signal that the launcher received, as torchrun would."""
        if number != signal.SIGTERM:
            return
        original = self._marks.stop_signal()
        handlers = self._sigterm_handlers
        if original in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT) and _script_handlers(original):
            number, handlers = original, _script_handlers(original)
        if handlers and not self.were_called:
            self.were_called, self._deadline = True, time.monotonic() + self._grace_s / 2
        for handler in handlers:
            handler(number, frame)

    def end_unless_handled(self) -> None:
        """End the script unless one of its own handlers was called. Use this when gosgd has nothing to save."""
        if not self.were_called:
            end_script(self._marks, 0)

    @property
    def script_has_time(self) -> bool:
        """Whether the script may still take steps so that it can save and exit by itself."""
        return time.monotonic() < self._deadline


def _is_handled_or_ignored(number: int) -> bool:
    return signal.getsignal(number) is signal.SIG_IGN or bool(_script_handlers(number))


def _script_handlers(number: int) -> list[Handler]:
    installed = signal.getsignal(number)
    handlers = getattr(installed, "signal_handlers", [installed])  # Lightning chains its handler with the script's
    return [
        one
        for one in handlers
        if callable(one) and not str(getattr(one, "__module__", "")).startswith(_REPLACED_PACKAGES)
    ]
