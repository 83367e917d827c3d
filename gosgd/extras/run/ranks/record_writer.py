"""The sending end of a connection that replicates records to another host's board; see board_link.py."""

import contextlib
import io
import os
import time
from collections.abc import Sequence
from typing import Any

from gosgd.extras.run.ranks.board import Board, RecordChange
from gosgd.extras.run.ranks.signed_channel import SILENCE_S, SignedChannel

TICK_S = 0.5
"""Interval between keep-alive messages, which are sent in both directions, and between connection attempts."""
_PIECE_BYTES = 1 << 16
_NAMES_PER_OFFER = 1000


class RecordWriter:
    """Sends a board's records over one channel."""

    def __init__(self, board: Board, channel: SignedChannel) -> None:
        self._board, self._channel = board, channel
        self._heard_at = self._ticked_at = time.monotonic()
        self.departures = 0  # how many connections from other senders the receiver had lost, as of its last reply

    def offer(self, names: Sequence[str]) -> dict[str, int]:
        """Ask which of `names` the receiver lacks or has stale copies of. Return their local modification times."""
        wanted: dict[str, int] = {}
        for start in range(0, len(names), _NAMES_PER_OFFER):
            # Read the times before asking. A record that changes in the meantime may depend on records that were not
            # offered, so `send` must be able to detect the change.
            found = {name: self._board.time_of(name) for name in names[start : start + _NAMES_PER_OFFER]}
            times = {name: time_ns for name, time_ns in found.items() if time_ns is not None}
            wanted |= {name: times[name] for name in self.ask({"do": "offer", "times": times})}
        return wanted

    def send(self, name: str, change: RecordChange, time_ns: int | None = None) -> None:
        """Send a record or its removal. If `time_ns` is given, skip a record that has been rewritten since then."""
        if change is RecordChange.REMOVED:
            if not self._board.has(name):
                self._channel.write({"do": "remove", "name": name})
            return
        with contextlib.suppress(FileNotFoundError), io.FileIO(f"{self._board.folder}/{name}") as file:
            status = os.fstat(file.fileno())
            if time_ns not in (None, status.st_mtime_ns):  # newer content must not overtake earlier changes
                return
            large = status.st_size > _PIECE_BYTES
            message = {"do": "write", "name": name, "change": change, "bytes": status.st_size, "ask": large}
            message["time"] = status.st_mtime_ns
            if not large:
                self._channel.write(message, file.readall())
            elif self.ask(message):
                while piece := file.read(_PIECE_BYTES):
                    self.keep_alive()
                    self._channel.write({"do": "piece"}, piece)

    def ask(self, message: dict[str, Any]) -> Any:
        self._channel.write(message)
        while "answer" not in (reply := self._read()):
            pass
        return reply["answer"]

    def keep_alive(self) -> None:
        """Send a keep-alive message if one is due, and raise a `TimeoutError` if the receiver has stopped replying.

        Writes alone would not detect a suspended receiver, because they keep succeeding for a long time.
        """
        if time.monotonic() - self._ticked_at < TICK_S:
            return
        self._ticked_at = time.monotonic()
        while self._channel.poll():
            self._read()
        if self._ticked_at - self._heard_at > SILENCE_S:
            raise TimeoutError("the receiver does not answer")
        self._channel.write({"do": "tick"})

    def _read(self) -> dict[str, Any]:
        reply, _ = self._channel.read()
        self._heard_at, self.departures = time.monotonic(), reply["departures"]
        return reply
