"""The packets that one block of a member's base contains, and the last ones of them, which others may still lack."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from gosgd.gossip.communication.queue.channels import Bytes
from gosgd.gossip.methods.async_diloco.records import PacketOrigin

_WORD = 1 << 32
_NO_RANK = _WORD - 1


@dataclass(slots=True)
class Stream:
    """The packets of one origin. The base contains those from 1 to `added`, and `kept` are the last ones."""

    added: int = 0
    kept: deque[Bytes] = field(default_factory=deque)

    @property
    def dropped(self) -> int:
        """Number of the last packet that is not kept."""
        return self.added - len(self.kept)

    def after(self, number: int) -> Iterator[tuple[int, Bytes]]:
        """Yield the packets after a number, with their numbers. There are none if the next one has been dropped."""
        if number >= self.dropped:
            for later in range(number + 1, self.added + 1):
                yield later, self.kept[later - self.dropped - 1]


class PacketLog:
    """The log of one block.

    Args:
        limit: bytes of packets that are kept at most.

    Attributes:
        edition: see `PacketOrigin`.
        present: whether the member has this block of the base. If not, the streams are those of its earlier base.
        additions: number of packets added so far.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.streams: dict[PacketOrigin, Stream] = {}
        self.edition = 0
        self.present = False
        self.additions = 0
        self.kept_bytes = 0

    def stream(self, origin: PacketOrigin) -> Stream:
        """Return the packets of an origin, which is known from now on."""
        if origin not in self.streams:
            self.streams[origin] = Stream()
        return self.streams[origin]

    def begin(self, checksum: int) -> None:
        """Begin with weights that no member has sent. They count as a dropped packet of an origin of their own.

        So members that have begun with different weights notice that they lack something that cannot be sent.
        """
        self.streams = {PacketOrigin(_NO_RANK, *divmod(checksum % _WORD**2, _WORD)): Stream(added=1)}
        self.kept_bytes = 0
        self.edition += 1
        self.present = True

    def append(self, origin: PacketOrigin, number: int, packet: Bytes) -> bool:
        """Keep a packet and return True if it is the next one of its origin. Only then may it be added to the base."""
        stream = self.stream(origin)
        if not self.present or number != stream.added + 1:
            return False
        stream.added = number
        stream.kept.append(packet)
        self.kept_bytes += len(packet)
        self.additions += 1
        return True

    def count_without_packet(self, origin: PacketOrigin) -> None:
        """Count a change of the base for which there is no packet. Whoever lacks it needs the base."""
        stream = self.stream(origin)
        while stream.kept:
            self._drop(stream)
        stream.added += 1

    def adopt(self, streams: Mapping[PacketOrigin, tuple[int, list[Bytes]]]) -> list[Bytes]:
        """Take over the log of a base that has arrived, and return the kept packets that must be added to that base."""
        earlier = self.streams
        self.streams = {origin: Stream(added, deque(kept)) for origin, (added, kept) in streams.items()}
        self.kept_bytes = sum(len(packet) for _, kept in streams.values() for packet in kept)
        self.present = True
        lacking = []
        for origin, stream in earlier.items():
            for number, packet in stream.after(self.stream(origin).added):
                self.append(origin, number, packet)
                lacking.append(packet)
        return lacking

    def trim(self, everywhere: Callable[[PacketOrigin], float]) -> None:
        """Drop the packets up to the number that all others have of each origin, and more if they exceed the limit."""
        for origin, stream in self.streams.items():
            if stream.kept:
                number = everywhere(origin)
                while stream.kept and stream.dropped < number:
                    self._drop(stream)
        while self.kept_bytes > self._limit:
            self._drop(max(self.streams.values(), key=lambda stream: len(stream.kept)))

    def _drop(self, stream: Stream) -> None:
        self.kept_bytes -= len(stream.kept.popleft())
