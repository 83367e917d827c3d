"""Tracks which packets were applied to a block of the global weights, and buffers recent packets for relaying."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from gosgd.gossip.communication.queue.channels import Bytes
from gosgd.gossip.methods.async_diloco.records import PacketOrigin

_UINT32_RANGE = 1 << 32
_NO_RANK = _UINT32_RANGE - 1


@dataclass(slots=True)
class PacketStream:
    """One origin's packet sequence. Packets 1 to `added` have been applied, and `kept` buffers the most recent."""

    added: int = 0
    kept: deque[Bytes] = field(default_factory=deque)

    @property
    def dropped(self) -> int:
        """Sequence number of the last packet that was evicted from the buffer."""
        return self.added - len(self.kept)

    def after(self, number: int) -> Iterator[tuple[int, Bytes]]:
        """Yield (sequence number, packet) pairs after `number`, or nothing if the next packet was already evicted."""
        if number >= self.dropped:
            for sequence in range(number + 1, self.added + 1):
                yield sequence, self.kept[sequence - self.dropped - 1]


class PacketLog:
    """The applied and buffered packets of one weight block, by origin.

    Args:
        limit: maximum total size of the buffered packets, in bytes.

    Attributes:
        edition: the version of this worker's copy of the block; see `PacketOrigin`.
        present: whether the worker has this block of the global weights. If not, `streams` describes its old copy.
        additions: total number of packets applied.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.streams: dict[PacketOrigin, PacketStream] = {}
        self.edition = 0
        self.present = False
        self.additions = 0
        self.kept_bytes = 0

    def stream(self, origin: PacketOrigin) -> PacketStream:
        """Return an origin's packet sequence, creating it if necessary."""
        if origin not in self.streams:
            self.streams[origin] = PacketStream()
        return self.streams[origin]

    def begin(self, checksum: int) -> None:
        """Start a new log, with the initial weights as an evicted packet whose origin encodes their checksum.

        Workers that started from different weights thus see an unrecoverable gap, and resynchronize.
        """
        self.streams = {
            PacketOrigin(_NO_RANK, *divmod(checksum % _UINT32_RANGE**2, _UINT32_RANGE)): PacketStream(added=1)
        }
        self.kept_bytes = 0
        self.edition += 1
        self.present = True

    def append(self, origin: PacketOrigin, number: int, packet: Bytes) -> bool:
        """Buffer a packet if it is next in its origin's sequence. Return whether the caller may apply it."""
        stream = self.stream(origin)
        if not self.present or number != stream.added + 1:
            return False
        stream.added = number
        stream.kept.append(packet)
        self.kept_bytes += len(packet)
        self.additions += 1
        return True

    def record_direct_update(self, origin: PacketOrigin) -> None:
        """Record an update that has no packet. Peers can obtain it only by fetching the global weights."""
        stream = self.stream(origin)
        while stream.kept:
            self._drop(stream)
        stream.added += 1

    def adopt(self, streams: Mapping[PacketOrigin, tuple[int, list[Bytes]]]) -> list[Bytes]:
        """Adopt the log of newly fetched global weights. Return the buffered packets that they do not include yet."""
        old_streams = self.streams
        self.streams = {origin: PacketStream(added, deque(kept)) for origin, (added, kept) in streams.items()}
        self.kept_bytes = sum(len(packet) for _, kept in streams.values() for packet in kept)
        self.present = True
        to_apply = []
        for origin, stream in old_streams.items():
            for number, packet in stream.after(self.stream(origin).added):
                self.append(origin, number, packet)
                to_apply.append(packet)
        return to_apply

    def trim(self, min_acknowledged: Callable[[PacketOrigin], float]) -> None:
        """Evict the packets that all peers have acknowledged, and more if the buffer still exceeds its limit."""
        for origin, stream in self.streams.items():
            if stream.kept:
                number = min_acknowledged(origin)
                while stream.kept and stream.dropped < number:
                    self._drop(stream)
        while self.kept_bytes > self._limit:
            self._drop(max(self.streams.values(), key=lambda stream: len(stream.kept)))

    def _drop(self, stream: PacketStream) -> None:
        self.kept_bytes -= len(stream.kept.popleft())
