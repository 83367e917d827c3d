"""Tracks which compressed updates (packets) a worker has applied, and keeps recent ones to resend to its peers."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from gosgd.gossip.communication.queue.channels import Bytes
from gosgd.gossip.methods.async_diloco.records import PacketOrigin

_UINT32_RANGE = 1 << 32
_NO_RANK = _UINT32_RANGE - 1


@dataclass(slots=True)
class PacketStream:
    """The numbered sequence of compressed updates (packets) from one sender."""

    added: int = 0  # number of packets applied so far
    buffered_packets: deque[Bytes] = field(default_factory=deque)

    @property
    def dropped(self) -> int:
        """Sequence number of the last packet that was evicted from the buffer."""
        return self.added - len(self.buffered_packets)

    def after(self, number: int) -> Iterator[tuple[int, Bytes]]:
        """Yield (sequence number, packet) pairs after `number`, or nothing if the next packet was already evicted."""
        if number >= self.dropped:
            for sequence in range(number + 1, self.added + 1):
                yield sequence, self.buffered_packets[sequence - self.dropped - 1]


class PacketLog:
    """Tracks the applied and buffered updates of one weight block, per sender.

    Args:
        limit: maximum total size of the buffered packets, in bytes.

    Attributes:
        has_block: False while the block is being fetched from a peer. The log then still describes the old weights.
        total_applied: number of updates applied, summed over all senders.
    """

    def __init__(self, limit: int) -> None:
        self._max_bytes = limit
        self.streams: dict[PacketOrigin, PacketStream] = {}
        self.edition = 0  # incremented whenever this worker reinitializes or refetches the weight block
        self.has_block = False
        self.total_applied = 0
        self.kept_bytes = 0

    def stream(self, origin: PacketOrigin) -> PacketStream:
        if origin not in self.streams:
            self.streams[origin] = PacketStream()
        return self.streams[origin]

    def begin(self, checksum: int) -> None:
        """Reset the log, and record the initial weights as an update from a dummy sender whose ID is their checksum.

        A worker with different initial weights appears to have missed that update, so it refetches the full weights.
        """
        self.streams = {
            PacketOrigin(_NO_RANK, *divmod(checksum % _UINT32_RANGE**2, _UINT32_RANGE)): PacketStream(added=1)
        }
        self.kept_bytes = 0
        self.edition += 1
        self.has_block = True

    def append(self, origin: PacketOrigin, number: int, packet: Bytes) -> bool:
        """Buffer a packet if it has its sender's next sequence number. Return whether the caller may apply it."""
        stream = self.stream(origin)
        if not self.has_block or number != stream.added + 1:
            return False
        stream.added = number
        stream.buffered_packets.append(packet)
        self.kept_bytes += len(packet)
        self.total_applied += 1
        return True

    def record_direct_update(self, origin: PacketOrigin) -> None:
        """Advance the sequence number for an unsent update made without peers, so later peers must fetch weights."""
        stream = self.stream(origin)
        while stream.buffered_packets:
            self._evict_oldest(stream)
        stream.added += 1

    def adopt(self, streams: Mapping[PacketOrigin, tuple[int, list[Bytes]]]) -> list[Bytes]:
        """Replace this log with a peer's after loading its weights. Return buffered updates to reapply to them."""
        old_streams = self.streams
        self.streams = {
            origin: PacketStream(applied_count, deque(buffered_packets))
            for origin, (applied_count, buffered_packets) in streams.items()
        }
        self.kept_bytes = sum(len(packet) for _, buffered_packets in streams.values() for packet in buffered_packets)
        self.has_block = True
        missing_packets = []
        for origin, stream in old_streams.items():
            for sequence, packet in stream.after(self.stream(origin).added):
                self.append(origin, sequence, packet)
                missing_packets.append(packet)
        return missing_packets

    def trim(self, min_acknowledged: Callable[[PacketOrigin], float]) -> None:
        """Evict the packets that all peers have acknowledged, and more if the buffer still exceeds its limit."""
        for origin, stream in self.streams.items():
            if stream.buffered_packets:
                acknowledged_count = min_acknowledged(origin)
                while stream.buffered_packets and stream.dropped < acknowledged_count:
                    self._evict_oldest(stream)
        while self.kept_bytes > self._max_bytes:
            self._evict_oldest(max(self.streams.values(), key=lambda stream: len(stream.buffered_packets)))

    def _evict_oldest(self, stream: PacketStream) -> None:
        self.kept_bytes -= len(stream.buffered_packets.popleft())
