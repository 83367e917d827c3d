"""Signals that trigger a graceful shutdown."""

import signal
from collections.abc import Callable
from types import FrameType
from typing import Any

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2, signal.SIGHUP)
"""SIGHUP is included because systemd sends it along with SIGTERM on logout and before a reboot."""


def handle_stop_signals(handler: Callable[[int, FrameType | None], Any]) -> None:
    """Install `handler` for all stop signals. An ignored SIGHUP stays ignored, so that nohup keeps working."""
    for signum in STOP_SIGNALS:
        if signum != signal.SIGHUP or signal.getsignal(signum) is not signal.SIG_IGN:
            signal.signal(signum, handler)
