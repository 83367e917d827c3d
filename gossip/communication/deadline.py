"""The time at which a stopping worker gives up all its waits."""

import logging
import math
import time


class Cancelled(BaseException):
    """The deadline has ended an operation. Like `KeyboardInterrupt`, it passes through a user's `except Exception`."""


class Deadline:
    """A point in monotonic time, which is infinite until the worker has to stop.

    Attributes:
        has_checkpoints: whether a trainer moves the deadline and saves the weights, so that giving up loses nothing.
        interrupts_python: set while the training thread runs code in which a signal handler may raise `Cancelled`.
    """

    def __init__(self) -> None:
        self.at = math.inf
        self.has_checkpoints = False
        self.interrupts_python = False

    def limit(self, seconds: float) -> None:
        self.at = min(self.at, time.monotonic() + seconds)

    @property
    def remaining_s(self) -> float:
        return max(0.0, self.at - time.monotonic())

    @property
    def has_passed(self) -> bool:
        return self.remaining_s == 0

    def check(self) -> None:
        if self.has_passed:
            raise Cancelled

    @property
    def log_level(self) -> int:
        """The level for a message about a wait that was given up."""
        return logging.DEBUG if self.has_checkpoints and self.has_passed else logging.WARNING
