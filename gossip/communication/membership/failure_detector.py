"""Failure detector that classifies a peer process as responsive, frozen, unreachable or exited.

A released file lock proves that a process has exited, and a heartbeat shows that it is running. When a remote heartbeat
stops, a TCP probe finds the cause: the connection is refused if the process has exited, and is accepted but never
answered if the process is frozen.
"""

import contextlib
import math
import os
import socket
import threading
import time
import weakref
from collections.abc import Hashable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from gosgd.gossip.communication.network import listen

Address = tuple[str, int]

_PROBE_AFTER_S = 0.6
"""A remote process is probed after this long without a heartbeat. Heartbeats normally arrive four times a second."""
_PROBE_INTERVAL_S = 0.1

_listeners: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_listeners() -> None:
    """Close inherited sockets, so that a forked DataLoader worker does not keep its dead parent's port open."""
    for listener in _listeners:
        listener.close()


os.register_at_fork(after_in_child=_close_listeners)


class Liveness(Enum):
    """The failure detector's verdict on a peer process."""

    RESPONDS = auto()
    FROZEN = auto()
    """The host is reachable, but the process is suspended (for example by SIGSTOP) and may resume later."""
    UNREACHABLE = auto()
    """The process may still be training on the other side of a network partition."""
    ENDED = auto()


class HeartbeatSource[Process: Hashable](Protocol):
    """Source of heartbeats and exit notifications for the failure detector. All methods are non-blocking."""

    def advance_heartbeat(self) -> None:
        """Advance this process's heartbeat."""

    def read_heartbeat(self, process: Process, /) -> object:
        """Return a process's heartbeat value, which keeps changing while it runs, or None if unavailable."""

    def has_ended(self, process: Process, /) -> bool:
        """Return whether a process has definitely exited."""

    def is_local(self, process: Process, /) -> bool:
        """Return whether a process is on this host."""


@dataclass
class _HeartbeatState:
    """Heartbeat state of a monitored process, with the result of the latest TCP probe since its last heartbeat."""

    heartbeat: object
    checked_at: float
    silent_s: float = 0.0
    probe_result: Liveness | None = None
    testing: bool = False  # whether a TCP probe is in progress


class FailureDetector[Process: Hashable]:
    """Monitors the heartbeats of peer processes, and emits this process's heartbeat.

    Args:
        silence_s: heartbeat timeout after which a process counts as frozen or unreachable.
        max_check_gap_s: cap on the silence counted between two checks, so that peers do not time out merely because
            this process was paused.

    Attributes:
        address: host and port at which remote peers probe this process, if it is listening.
    """

    def __init__(
        self, heartbeats: HeartbeatSource[Process], silence_s: float, max_check_gap_s: float = math.inf
    ) -> None:
        self._heartbeats = heartbeats
        self.silence_s = silence_s
        self._max_check_gap_s = max_check_gap_s
        self._heartbeat_states: dict[Process, _HeartbeatState] = {}
        self._stop_event = threading.Event()
        self._thread: threading.Thread | None = None
        self._listener: socket.socket | None = None
        self.address: Address | None = None

    def start_heartbeat(self, interval_s: float, host: str | None = None) -> None:
        """Start sending a heartbeat every `interval_s` seconds. If `host` is given, also listen for probes there."""
        if host is not None:
            self._listener = listen(host)
            self._listener.settimeout(interval_s)
            _listeners.add(self._listener)
            self.address = host, self._listener.getsockname()[1]
        self._thread = threading.Thread(
            target=self._heartbeat_loop, args=(interval_s,), name="gosgd-heartbeat", daemon=True
        )
        self._thread.start()

    def _heartbeat_loop(self, interval_s: float) -> None:
        while not self._stop_event.is_set():
            self._heartbeats.advance_heartbeat()
            if self._listener is None:
                self._stop_event.wait(interval_s)
                continue
            with contextlib.suppress(OSError), self._listener.accept()[0] as connection:
                connection.send(b"\n")

    def liveness(self, process: Process, address: Address | None = None) -> Liveness:
        """Classify a process without blocking. A silent remote process is probed at `address`, if given."""
        if self._heartbeats.has_ended(process):
            self._heartbeat_states.pop(process, None)
            return Liveness.ENDED
        state = self._check_heartbeat(process)
        if state.probe_result is Liveness.ENDED:
            return Liveness.ENDED
        is_silent = state.silent_s > self.silence_s
        if self._heartbeats.is_local(process):
            return Liveness.FROZEN if is_silent else Liveness.RESPONDS
        if state.silent_s > _PROBE_AFTER_S:
            self.test(process, address)
        return (state.probe_result or Liveness.UNREACHABLE) if is_silent else Liveness.RESPONDS

    def has_probed(self, process: Process) -> bool:
        """Return whether a TCP probe has completed since the process's last heartbeat."""
        return process in self._heartbeat_states and self._heartbeat_states[process].probe_result is not None

    def _check_heartbeat(self, process: Process) -> _HeartbeatState:
        now, heartbeat = time.monotonic(), self._heartbeats.read_heartbeat(process)
        state = self._heartbeat_states.setdefault(process, _HeartbeatState(heartbeat, now))
        state.silent_s += min(now - state.checked_at, self._max_check_gap_s)
        state.checked_at = now
        if heartbeat not in (None, state.heartbeat):
            state.heartbeat, state.silent_s, state.probe_result = heartbeat, 0.0, None
        return state

    def test(self, process: Process, address: Address | None) -> None:
        """Probe a remote process in a background thread, unless a probe is already running."""
        if address is None or self._heartbeats.is_local(process):
            return
        state = self._check_heartbeat(process)
        if not state.testing:
            state.testing = True
            threading.Thread(target=self._connect, args=(address, state), daemon=True).start()

    def _connect(self, address: Address, state: _HeartbeatState) -> None:
        result = Liveness.UNREACHABLE  # stays the result if the peer replies, since its heartbeats still do not arrive
        try:
            with socket.create_connection(address, self.silence_s / 2) as connection:
                try:
                    connection.recv(1)
                except TimeoutError:
                    # Connect again to rule out a network failure just after the first connection.
                    socket.create_connection(address, self.silence_s / 2).close()
                    result = Liveness.FROZEN
        except ConnectionRefusedError:
            result = Liveness.ENDED
        except OSError:
            pass
        state.probe_result = result
        time.sleep(_PROBE_INTERVAL_S)
        state.testing = False

    def close(self) -> None:
        """Stop the heartbeat and close the probe port. Remote peers then consider this process to have exited."""
        self._stop_event.set()
        if self._thread is not None:
            self._thread.join()
        if self._listener is not None:
            self._listener.close()
