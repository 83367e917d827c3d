"""Emulates a slow or lossy link between two network interfaces, for kernels that lack `tc netem`.

Run as `python link_emulator.py ONE OTHER DELAY_S LOSS BITS_PER_S`. Frames from ONE are delayed and dropped with the
given probability on their way to OTHER; frames from OTHER reach ONE at once. The bandwidth applies to each direction; 0
means unlimited. Frames larger than the MTU, which segmentation offload produces, pass unchanged.
"""

import ctypes
import random
import select
import signal
import socket
import sys
import time
from collections import deque

_EVERYTHING = 0x0003
_SOL_PACKET = 263
_VNET_HEADER = 15
_IGNORE_OUTGOING = 23
_BUFFER_FORCE = {"in": 33, "out": 32}
_BUFFER = 64 << 20
_LARGEST = 1 << 17
_QUEUE_S = 1.0
"""Frames that would wait longer are dropped, as by a full router queue."""
_PARENT_DEATH_SIGNAL = 1


class Direction:
    """One direction of the link.

    Args:
        source: socket that receives frames.
        target: socket that sends them.
    """

    def __init__(
        self, source: socket.socket, target: socket.socket, delay_s: float, loss: float, bits_per_s: float
    ) -> None:
        self.source = source
        self._target = target
        self._delay = delay_s
        self._loss = loss
        self._seconds_per_byte = 8 / bits_per_s if bits_per_s else 0.0
        self._waiting: deque[tuple[float, bytes]] = deque()
        self._free = 0.0
        self._chance = random.Random(0)

    def receive(self, now: float) -> None:
        """Queue all received frames."""
        while True:
            try:
                frame = self.source.recv(_LARGEST)
            except BlockingIOError:
                return
            if self._loss and self._chance.random() < self._loss:
                continue
            if self._free - now > _QUEUE_S:
                continue
            self._free = max(self._free, now) + len(frame) * self._seconds_per_byte
            self._waiting.append((self._free + self._delay, frame))

    def send(self, now: float) -> None:
        """Send the frames that are due."""
        while self._waiting and self._waiting[0][0] <= now:
            try:
                self._target.send(self._waiting.popleft()[1])
            except OSError:
                continue  # the interface is down, or its queue is full

    def due(self) -> float:
        """Return the time at which the next frame is due."""
        return self._waiting[0][0] if self._waiting else float("inf")


def _tap(interface: str) -> socket.socket:
    made = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    made.setsockopt(_SOL_PACKET, _VNET_HEADER, 1)
    made.setsockopt(_SOL_PACKET, _IGNORE_OUTGOING, 1)
    for option in _BUFFER_FORCE.values():
        made.setsockopt(socket.SOL_SOCKET, option, _BUFFER)
    made.bind((interface, _EVERYTHING))
    made.setblocking(False)
    return made


def main(one: str, other: str, delay_s: float, loss: float, bits_per_s: float) -> None:
    """Forward frames until killed."""
    ctypes.CDLL(None).prctl(_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    here = _tap(one)
    there = _tap(other)
    directions = [Direction(here, there, delay_s, loss, bits_per_s), Direction(there, here, 0.0, 0.0, bits_per_s)]
    poll = select.poll()
    for direction in directions:
        poll.register(direction.source, select.POLLIN)
    print("up", flush=True)
    while True:
        wait = min(direction.due() for direction in directions) - time.monotonic()
        try:
            poll.poll(min(1000.0, max(0.0, 1e3 * wait)))
        except OSError:
            time.sleep(0.01)  # an interface is down
        now = time.monotonic()
        for direction in directions:
            try:
                direction.receive(now)
            except OSError:
                time.sleep(0.01)
            direction.send(now)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], *map(float, sys.argv[3:]))
