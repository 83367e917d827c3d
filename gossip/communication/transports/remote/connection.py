"""Connection to a remote worker's NIXL agent, with reconnection and backoff."""

import contextlib
import logging
import random
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.communication.transports.remote.nixl import Agent, LinkError

_log = logging.getLogger("gosgd")

_RETRY_RANGE_S = (1.0, 3.0)
"""Range of the random reconnect delay. Without jitter, two peers' simultaneous attempts would reset each other."""
_BACKOFF_FRACTION, _MAX_BACKOFF_S = 1 / 20, 20.0
"""Backoff: the reconnect delay grows by this fraction of the time since the peer's last message, up to this cap."""
_FAILED_READ_TIMEOUT_S = 60.0
"""Timeout for abandoning a pending read on a failed connection."""
_MAX_READ_BYTES = 8 << 20
"""Maximum bytes per request. Longer reads are split."""
_MAX_REQUESTS = 16
"""Requests in flight. Polled every 2 ms, they can carry 67 GB/s, which is more than a 400 Gbit/s link."""
_REQUESTS_PER_WINDOW = 4
_PROBE_BYTES = 4096
"""A long read on an idle connection starts with a request of this size, which measures the round trip."""
_MARKER = bytes.fromhex("9e3779b97f4a7c15")
"""Flow control watches the end of a request's destination, to see the data arrive. NIXL reports that too late: it
flushes the connection after each request, which over TCP also waits for the later requests. This marker is written
there first, in case the data equal the old content."""
_MIN_BYTES = 32 << 10
_MAX_ROUND_TRIPS = 8
"""The window has a fixed part that finishes a read in this many round trips. Other traffic thus cannot starve it, and
connections that share a link tend to equal shares."""
_ROUND_TRIP_GAIN, _SLACK_S = 1.25, 0.02
"""The excess over the bandwidth-delay product, which lets the window grow and covers both sides' polling intervals."""
_HISTORY_SIZE = 32


class ReadWindow:
    """Limits the requested bytes to a little more than the bandwidth-delay product, which it estimates as BBR does.

    Loss-based TCP, such as CUBIC, fills the queue of a slow link with whatever it is given. Announcements, read
    requests and TCP's acknowledgements then wait behind the weights, while the links that they would set to work stand
    idle.
    """

    def __init__(self) -> None:
        self._rates: deque[float] = deque(maxlen=_HISTORY_SIZE)
        self._round_trips: deque[float] = deque(maxlen=_HISTORY_SIZE)

    def observe(self, nbytes: int, bytes_ahead: int, seconds: float) -> None:
        """Record the duration of a request that was sent while `bytes_ahead` were in flight."""
        self._rates.append((bytes_ahead + nbytes) / seconds)
        if not bytes_ahead:
            self._round_trips.append(seconds)

    def size(self, read_bytes: int) -> int:
        """Return the bytes that may be in flight during a read of `read_bytes`."""
        delay_s = _ROUND_TRIP_GAIN * min(self._round_trips, default=0.0) + _SLACK_S
        return max(_MIN_BYTES, read_bytes // _MAX_ROUND_TRIPS) + int(max(self._rates, default=0.0) * delay_s)


@dataclass
class _Read:
    destination: Tensor  # bytes
    address: int
    device: int
    on_done: Callable[[], None]
    is_exclusive: bool
    requested: int = 0  # bytes


class _Request(NamedTuple):
    """A part of a read that is in flight."""

    handle: Any
    nbytes: int
    bytes_ahead: int
    sent_at: float
    tail: memoryview  # the last bytes of the destination; empty in GPU memory
    old_tail: bytes
    on_done: Callable[[], None] | None  # only in the last request of a read

    @property
    def seems_complete(self) -> bool:
        """Whether the last bytes have arrived. Only NIXL can confirm that the others have too."""
        return self.tail != self.old_tail


class Connection:
    """Connects to a remote worker's NIXL agent and reads its memory. Only the network thread uses this class.

    Reads are pipelined, so that the link does not idle for a round trip between them, and they complete in order.

    A failed connection stays open until its requests end, because a request cannot be cancelled and could still write
    to its destination.
    """

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self.name = ""  # the remote agent's name, or empty while disconnected
        self.is_usable = False  # whether the connection is open and has not failed
        self.changed_at = self._retry_at = 0.0  # `changed_at` is the time of the last attempt or failure
        self.received_bytes = 0
        self._reads: deque[_Read] = deque()  # those with bytes that have not been requested yet
        self._requests: deque[_Request] = deque()
        self._in_flight: deque[_Request] = deque()  # the requests whose data have not arrived
        self._window = ReadWindow()

    def open(self, metadata: bytes, now: float) -> bool:
        """Try to connect. Returns False during the reconnect delay, or while the old connection is still open.

        Raises:
            LinkError: the attempt failed.
        """
        if not self.close_when_idle(now) or now < self._retry_at:
            return False
        self.changed_at = now
        self.name = self._agent.connect(metadata)
        self.is_usable = True
        return True

    def retry_soon(self) -> None:
        """Shorten the reconnect delay. Call this when a message from the peer shows that it is reachable again."""
        if not self.is_usable:
            self._retry_at = min(self._retry_at, self.changed_at + _RETRY_RANGE_S[0])

    def mark_failed(self, now: float, silent_s: float = 0.0) -> None:
        """Mark the connection as failed. The retry delay grows with `silent_s`, the age of the peer's last message."""
        self.is_usable, self.changed_at = False, now
        self._retry_at = now + random.uniform(*_RETRY_RANGE_S) + min(_MAX_BACKOFF_S, _BACKOFF_FRACTION * silent_s)

    def close_when_idle(self, now: float) -> bool:
        """Close a failed connection once its requests end or time out. Returns whether it is now closed."""
        if self.name and not self.is_usable:
            is_overdue = now - self.changed_at > _FAILED_READ_TIMEOUT_S
            if is_overdue or all(map(self._has_ended, self._requests)):
                self.close()
                self._retry_at = max(self._retry_at, now + _RETRY_RANGE_S[0])
        return not self.name

    def _has_ended(self, request: _Request) -> bool:
        try:
            return self._agent.finished(request.handle)
        except LinkError:
            return True

    def close(self) -> None:
        """Close the connection without waiting for pending reads."""
        for request in self._requests:
            with contextlib.suppress(LinkError):
                self._agent.release(request.handle)
        try:
            if self.name:
                self._agent.disconnect(self.name)
        except LinkError as error:
            _log.debug("%s: %s", self.name, error)
        self._requests.clear()
        self._in_flight.clear()
        self._reads.clear()
        self.name, self.is_usable = "", False

    def send(self, message: bytes) -> None:
        """Send a message. Raises `LinkError` if the connection has failed."""
        self._agent.send(self.name, message)

    def read(
        self,
        destination: Tensor,
        address: int,
        size: int,
        on_done: Callable[[], None],
        device: int,
        is_exclusive: bool = False,
    ) -> None:
        """Start an asynchronous read of `size` bytes of the peer's memory. `poll_idle` calls `on_done` on completion.

        Args:
            device: index of the remote GPU that `address` points into, or `HOST_DEVICE_INDEX` for host memory.
            is_exclusive: whether nothing else uses `destination` until the read completes, so that it may be marked.
        """
        self._reads.append(_Read(destination.view(-1).view(torch.uint8)[:size], address, device, on_done, is_exclusive))
        self._send_requests()

    def _send_requests(self) -> None:
        while self._reads and len(self._in_flight) < _MAX_REQUESTS:
            read, bytes_ahead = self._reads[0], self._bytes_in_flight
            size, start = read.destination.nbytes, read.requested
            window = self._window.size(size)
            if bytes_ahead >= window:
                return
            nbytes = min(size - start, window // _REQUESTS_PER_WINDOW, _MAX_READ_BYTES)
            if not bytes_ahead and start + nbytes < size:
                nbytes = min(nbytes, _PROBE_BYTES)
            destination = read.destination[start : start + nbytes]
            tail = destination.numpy().data[-len(_MARKER) :] if destination.is_cpu else memoryview(bytearray())
            if read.is_exclusive:
                tail[:] = _MARKER[: len(tail)]
            sent_at, old_tail = time.monotonic(), bytes(tail)
            handle = self._agent.read(self.name, destination, read.address + start, nbytes, read.device)
            read.requested += nbytes
            on_done = self._reads.popleft().on_done if read.requested == size else None
            self._requests.append(_Request(handle, nbytes, bytes_ahead, sent_at, tail, old_tail, on_done))
            self._in_flight.append(self._requests[-1])

    @property
    def _bytes_in_flight(self) -> int:
        return sum(request.nbytes for request in self._in_flight)

    @property
    def is_reading(self) -> bool:
        """Whether a read has been started and `poll_idle` has not observed its completion yet."""
        return bool(self._reads or self._requests)

    @property
    def pending_bytes(self) -> int:
        return self._bytes_in_flight + sum(read.destination.nbytes - read.requested for read in self._reads)

    def poll_idle(self) -> bool:
        """Run the callbacks of the reads that have completed, and return whether the connection is idle.

        Raises:
            LinkError: a read has failed.
        """
        while self._in_flight and self._in_flight[0].seems_complete:
            self._record_arrival()
        while self._requests and self._agent.finished(self._requests[0].handle):
            request = self._requests.popleft()
            if len(self._in_flight) > len(self._requests):
                self._record_arrival()
            self._agent.release(request.handle)
            if request.on_done is not None:
                request.on_done()
        self._send_requests()
        return not self.is_reading

    def _record_arrival(self) -> None:
        request = self._in_flight.popleft()
        self.received_bytes += request.nbytes
        self._window.observe(request.nbytes, request.bytes_ahead, time.monotonic() - request.sent_at)
