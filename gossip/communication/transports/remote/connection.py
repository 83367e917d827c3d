"""Connection to a remote worker's NIXL agent, with reconnection and backoff."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from typing import Any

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
"""Maximum bytes per read. Over TCP, status updates queue behind a read, so a long read would look like an outage."""


class Connection:
    """Connects to a remote worker's NIXL agent and reads its memory. Only the network thread uses this class.

    A failed connection stays open until its pending read ends, because a read cannot be cancelled and could still write
    to its destination.
    """

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self.name = ""  # the remote agent's name, or empty while disconnected
        self.is_usable = False  # whether the connection is open and has not failed
        self.changed_at = self._retry_at = 0.0  # `changed_at` is the time of the last attempt or failure
        self._pending_read: tuple[Any, Callable[[], None]] | None = None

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
        """Close a failed connection once its pending read ends or times out. Returns whether it is now closed."""
        if self.name and not self.is_usable:
            try:
                read_finished = self._pending_read is None or self._agent.finished(self._pending_read[0])
            except LinkError:
                read_finished = True
            if read_finished or now - self.changed_at > _FAILED_READ_TIMEOUT_S:
                self.close()
                self._retry_at = max(self._retry_at, now + _RETRY_RANGE_S[0])
        return not self.name

    def close(self) -> None:
        """Close the connection without waiting for a pending read."""
        try:
            if self._pending_read is not None:
                self._agent.release(self._pending_read[0])
            if self.name:
                self._agent.disconnect(self.name)
        except LinkError as error:
            _log.debug("%s: %s", self.name, error)
        self._pending_read, self.name, self.is_usable = None, "", False

    def send(self, message: bytes) -> None:
        """Send a message. Raises `LinkError` if the connection has failed."""
        self._agent.send(self.name, message)

    def read(self, destination: Tensor, address: int, size: int, on_done: Callable[[], None], device: int) -> None:
        """Start an asynchronous read of `size` bytes of the peer's memory. `poll_idle` calls `on_done` on completion.

        Args:
            device: index of the remote GPU that `address` points into, or `HOST_DEVICE_INDEX` for host memory.
        """
        chunk_bytes = min(size, _MAX_READ_BYTES)

        def read_next_chunk() -> None:
            self.read(
                destination.view(torch.uint8)[chunk_bytes:], address + chunk_bytes, size - chunk_bytes, on_done, device
            )

        handle = self._agent.read(self.name, destination, address, chunk_bytes, device)
        self._pending_read = handle, on_done if chunk_bytes == size else read_next_chunk

    @property
    def is_reading(self) -> bool:
        """Whether a read has been started and `poll_idle` has not observed its completion yet."""
        return self._pending_read is not None

    def poll_idle(self) -> bool:
        """Poll the pending read, run its callback if it has completed, and return whether the connection is idle.

        Raises:
            LinkError: the read has failed.
        """
        if self._pending_read is not None and self._agent.finished(self._pending_read[0]):
            (handle, on_done), self._pending_read = self._pending_read, None
            self._agent.release(handle)
            on_done()
        return self._pending_read is None
