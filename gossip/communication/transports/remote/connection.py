"""Connection to the NIXL agent of one member on another host, with its reconnection policy."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.transports.remote.nixl import Agent, LinkError

_log = logging.getLogger("gosgd")

_RETRY_S = (1.0, 3.0)
"""Random pause between two attempts to connect: simultaneous attempts of two members would reset each other."""
_RETRY_FRACTION, _LONGEST_RETRY_S = 1 / 20, 20.0
"""The pause grows by this fraction of the time for which the other member has been silent, up to this limit."""
_FAILED_S = 60.0
"""Time after which an unfinished read over a failed connection is given up."""
_PIECE = 8 << 20
"""Bytes that are requested at once: over TCP a member's messages wait behind them, and it would seem to be silent."""


class Connection:
    """Connects to another member's agent and reads its memory. Used by the network thread only.

    A failed connection is closed only after its read has ended: a read cannot be cancelled, and would still write to
    its destination.

    Attributes:
        name: of the other agent; empty without a connection.
        usable: whether the connection has not failed.
        changed_at: time of the last attempt to connect, or of the failure.
    """

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self.name = ""
        self.usable = False
        self.changed_at = self._retry_at = 0.0
        self._read: tuple[Any, Callable[[], None]] | None = None

    def open(self, metadata: bytes, now: float) -> bool:
        """Connect, unless a failed connection cannot be closed yet or was closed just now.

        Raises:
            LinkError: the attempt failed.
        """
        if not self.close_when_idle(now) or now < self._retry_at:
            return False
        self.changed_at = now
        self.name = self._agent.connect(metadata)
        self.usable = True
        return True

    def retry_soon(self) -> None:
        """Shorten the pause before the next attempt: the other member has reached this one."""
        if not self.usable:
            self._retry_at = min(self._retry_at, self.changed_at + _RETRY_S[0])

    def fail(self, now: float, silent_s: float = 0.0) -> None:
        """Stop using the connection.

        Args:
            silent_s: time since the last message of the other member. A lost host is tried less and less often.
        """
        self.usable, self.changed_at = False, now
        self._retry_at = now + random.uniform(*_RETRY_S) + min(_LONGEST_RETRY_S, _RETRY_FRACTION * silent_s)

    def close_when_idle(self, now: float) -> bool:
        """Close a connection that is no longer used, once no read is under way; returns whether there is none."""
        if self.name and not self.usable:
            try:
                finished = self._read is None or self._agent.finished(self._read[0])
            except LinkError:
                finished = True
            if finished or now - self.changed_at > _FAILED_S:
                self.close()
                self._retry_at = max(self._retry_at, now + _RETRY_S[0])
        return not self.name

    def close(self) -> None:
        """Close the connection at once."""
        try:
            if self._read is not None:
                self._agent.release(self._read[0])
            if self.name:
                self._agent.disconnect(self.name)
        except LinkError as error:
            _log.debug("%s: %s", self.name, error)
        self._read, self.name, self.usable = None, "", False

    def send(self, message: bytes) -> None:
        """Send a message.

        Raises:
            LinkError: the connection has failed.
        """
        self._agent.send(self.name, message)

    def read(self, destination: Tensor, address: int, size: int, done: Callable[[], None], device: int) -> None:
        """Begin to copy `size` bytes of the other member's memory; `idle` calls `done` after the copy.

        Args:
            device: number of the other member's GPU that the address belongs to, or IN_HOST.
        """
        piece = min(size, _PIECE)

        def go_on() -> None:
            self.read(destination.view(torch.uint8)[piece:], address + piece, size - piece, done, device)

        handle = self._agent.read(self.name, destination, address, piece, device)
        self._read = handle, done if piece == size else go_on

    @property
    def reading(self) -> bool:
        """Whether a read has begun and `idle` has not yet found it finished."""
        return self._read is not None

    def idle(self) -> bool:
        """Whether no read is in progress; calls `done` of a finished one.

        Raises:
            LinkError: the read has failed.
        """
        if self._read is not None and self._agent.finished(self._read[0]):
            (handle, done), self._read = self._read, None
            self._agent.release(handle)
            done()
        return self._read is None
