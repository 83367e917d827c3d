"""Tells whether another process responds, is frozen, is out of reach, or has ended.

A lock proves a death, and a heartbeat shows that a process runs. If the heartbeat of a process on another host stands
still, a connection to its port shows why: the host refuses it if the process has ended, and accepts it without an
answer if the process is frozen.
"""

from __future__ import annotations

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
from typing import Generic, Protocol, TypeVar

Process = TypeVar("Process", bound=Hashable, contravariant=True)
Address = tuple[str, int]

_SUSPICIOUS_S = 0.6
"""Silence after which a process with a port is tested. Its heartbeat arrives four times a second."""
_BETWEEN_TESTS_S = 0.1

_listeners: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_listeners() -> None:
    """Keep a forked data loader from holding the port of a process that has died."""
    for listener in _listeners:
        listener.close()


os.register_at_fork(after_in_child=_close_listeners)


class Liveness(Enum):
    """What is known of another process."""

    RESPONDS = auto()
    FROZEN = auto()
    """Its host can be reached, but it does not run. When it wakes up, it will see what the others have decided."""
    UNREACHABLE = auto()
    """It may be training on the other side of a split network."""
    ENDED = auto()


class SignsOfLife(Protocol[Process]):
    """What the processes of a job see of each other. No method waits."""

    def add_beat(self) -> None:
        """Change the heartbeat of this process."""

    def beat_of(self, process: Process, /) -> object:
        """Return a value that keeps changing while a process runs, or None if there is none."""

    def has_ended(self, process: Process, /) -> bool:
        """Return whether the end of a process is proven."""

    def is_local(self, process: Process, /) -> bool:
        """Return whether a process is on this host."""


@dataclass
class _Watched:
    """What is known of one process.

    Attributes:
        tested: the result of the last connection since `beat` has changed.
    """

    beat: object
    looked_at: float
    silent_s: float = 0.0
    tested: Liveness | None = None
    testing: bool = False


class FailureDetector(Generic[Process]):
    """Watches the other processes, and shows them that this one runs.

    Args:
        silence_s: time after which a silent process counts as frozen or out of reach.
        longest_look_s: of the time between two looks no more than this counts as silence.

    Attributes:
        address: at which other hosts test this process, if it has a port.
    """

    def __init__(self, signs: SignsOfLife[Process], silence_s: float, longest_look_s: float = math.inf) -> None:
        self._signs = signs
        self.silence_s = silence_s
        self._longest_look_s = longest_look_s
        self._watched: dict[Process, _Watched] = {}
        self._ended = threading.Event()
        self._thread: threading.Thread | None = None
        self._listener: socket.socket | None = None
        self.address: Address | None = None

    def start_heartbeat(self, beat_s: float, host: str | None = None) -> None:
        """Begin to send a heartbeat every `beat_s` seconds. With the address of this host, also open a port."""
        if host is not None:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            self._listener = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
            self._listener.settimeout(beat_s)
            _listeners.add(self._listener)
            self.address = host, self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._beat, args=(beat_s,), name="gosgd-heartbeat", daemon=True)
        self._thread.start()

    def _beat(self, beat_s: float) -> None:
        while not self._ended.is_set():
            self._signs.add_beat()
            if self._listener is None:
                self._ended.wait(beat_s)
                continue
            with contextlib.suppress(OSError), self._listener.accept()[0] as connection:
                connection.send(b"\n")

    def liveness(self, process: Process, address: Address | None = None) -> Liveness:
        """Return what is known of a process, which may have a port at `address`. This does not wait."""
        if self._signs.has_ended(process):
            self._watched.pop(process, None)
            return Liveness.ENDED
        watched = self._look_at(process)
        if watched.tested is Liveness.ENDED:
            return Liveness.ENDED
        is_silent = watched.silent_s > self.silence_s
        if self._signs.is_local(process):
            return Liveness.FROZEN if is_silent else Liveness.RESPONDS
        if watched.silent_s > _SUSPICIOUS_S:
            self.test(process, address)
        return (watched.tested or Liveness.UNREACHABLE) if is_silent else Liveness.RESPONDS

    def has_tested(self, process: Process) -> bool:
        """Return whether a connection has been tried since the last heartbeat of a process."""
        return process in self._watched and self._watched[process].tested is not None

    def _look_at(self, process: Process) -> _Watched:
        now, beat = time.monotonic(), self._signs.beat_of(process)
        watched = self._watched.setdefault(process, _Watched(beat, now))
        watched.silent_s += min(now - watched.looked_at, self._longest_look_s)
        watched.looked_at = now
        if beat not in (None, watched.beat):
            watched.beat, watched.silent_s, watched.tested = beat, 0.0, None
        return watched

    def test(self, process: Process, address: Address | None) -> None:
        """Connect to a process of another host in the background, unless that is under way."""
        if address is None or self._signs.is_local(process):
            return
        watched = self._look_at(process)
        if not watched.testing:
            watched.testing = True
            threading.Thread(target=self._connect, args=(address, watched), daemon=True).start()

    def _connect(self, address: Address, watched: _Watched) -> None:
        result = Liveness.UNREACHABLE  # also if it answers: then it runs, and its messages do not arrive
        try:
            with socket.create_connection(address, self.silence_s / 2) as connection:
                try:
                    connection.recv(1)
                except TimeoutError:
                    # A network that has just been cut would look the same.
                    socket.create_connection(address, self.silence_s / 2).close()
                    result = Liveness.FROZEN
        except ConnectionRefusedError:
            result = Liveness.ENDED
        except OSError:
            pass
        watched.tested = result
        time.sleep(_BETWEEN_TESTS_S)
        watched.testing = False

    def close(self) -> None:
        """End the heartbeat. To other hosts this process has ended then."""
        self._ended.set()
        if self._thread is not None:
            self._thread.join()
        if self._listener is not None:
            self._listener.close()
