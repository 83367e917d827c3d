"""Message types of `async_diloco` and their encoding: packets, reports and blocks of the global weights."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.channels import Bytes

_COUNT = struct.Struct("<Q")
_PACKET, _REPORT, _BASE = range(3)


class PacketOrigin(NamedTuple):
    """Identifies a packet sequence: a worker and its block version (`edition`). Each sequence is numbered from 1."""

    rank: int
    generation: int
    edition: int

    @property
    def member(self) -> WorkerId:
        return WorkerId(self.rank, self.generation)


class BlockRequest(IntEnum):
    """What a report's sender requests from its receiver for one weight block."""

    PACKETS = 0
    """The sender has the block and requests any packets that it is missing."""
    NOTHING = 1
    """The sender will request the block later."""
    KEEP = 2
    """The sender is fetching the block from another peer, so the receiver should keep buffering packets."""
    BASE = 3
    """The sender requests the receiver's copy of the block."""


class PacketCounts(NamedTuple):
    """A worker's position in one origin's packet sequence.

    Attributes:
        added: sequence number of the last applied packet.
        dropped: sequence number of the last evicted packet, which can no longer be relayed.
        relay: whether peers should relay these packets, because the origin no longer sends them directly.
    """

    added: int = 0
    dropped: int = 0
    relay: bool = False


class Packet(NamedTuple):
    """A compressed update with its origin and sequence number."""

    block: int
    origin: PacketOrigin
    number: int
    data: Bytes


class BlockReport(NamedTuple):
    """A worker's acknowledgements and requests for one weight block. Each report supersedes the previous one.

    Attributes:
        edition: block version, incremented whenever the worker requests the block or restarts from its local copy.
        complete: whether the worker has all blocks, and can therefore bootstrap its peers.
        closed: whether the worker has stopped creating packets.
    """

    block: int
    edition: int
    need: BlockRequest
    complete: bool
    closed: bool
    counts: dict[PacketOrigin, PacketCounts]

    def added(self, origin: PacketOrigin) -> int:
        """Return how many of an origin's packets the reporting worker has applied."""
        return self.counts[origin].added if origin in self.counts else 0


class BaseBlock(NamedTuple):
    """A block of the global weights, together with the sender's packet log.

    Attributes:
        edition: the block version in the report that requested this block.
        streams: for each origin, the number of applied packets and the packets that are still buffered.
    """

    block: int
    edition: int
    streams: dict[PacketOrigin, tuple[int, list[Bytes]]]
    data: Bytes


Record = Packet | BlockReport | BaseBlock


def encode(record: Record) -> list[Bytes]:
    """Serialize a record as an integer header followed by its payload buffers, which are not copied."""
    if isinstance(record, Packet):
        return [_pack([_PACKET, record.block, *record.origin, record.number]), record.data]
    if isinstance(record, BlockReport):
        *fields, counts = record
        entries = [number for origin, count in counts.items() for number in (*origin, *count)]
        return [_pack([_REPORT, *fields, len(counts), *entries])]
    numbers = [_BASE, record.block, record.edition, len(record.streams)]
    for origin, (added, packets) in record.streams.items():
        numbers += [*origin, added, len(packets), *map(len, packets)]
    return [_pack(numbers), *(packet for _, packets in record.streams.values() for packet in packets), record.data]


def overhead_bytes(origins: int) -> int:
    """Return the per-packet overhead: the record header plus a report that lists this many origins."""
    return 88 + 24 * origins


def _pack(numbers: list[int]) -> bytes:
    """Pack integers with a length prefix, padded to a multiple of 8 bytes so that the payload is aligned."""
    return struct.pack(f"<Q{len(numbers) + len(numbers) % 2}I", len(numbers), *numbers, *[0] * (len(numbers) % 2))


def decode(record: bytearray) -> Record:
    """Deserialize the output of `encode`. The argument is modified in place and reused as the payload."""
    (count,) = _COUNT.unpack_from(record)
    numbers = iter(struct.unpack_from(f"<{count}I", record, _COUNT.size))
    del record[: _COUNT.size + 4 * (count + count % 2)]
    kind, block = _read_ints(numbers, 2)
    if kind == _PACKET:
        return Packet(block, PacketOrigin(*_read_ints(numbers, 3)), next(numbers), record)
    if kind == _REPORT:
        edition, need, complete, closed, origins = _read_ints(numbers, 5)
        counts = {}
        for _ in range(origins):
            origin = PacketOrigin(*_read_ints(numbers, 3))
            counts[origin] = PacketCounts(next(numbers), next(numbers), bool(next(numbers)))
        return BlockReport(block, edition, BlockRequest(need), bool(complete), bool(closed), counts)
    edition, origins = _read_ints(numbers, 2)
    streams: dict[PacketOrigin, tuple[int, list[Bytes]]] = {}
    start = 0
    for _ in range(origins):
        origin = PacketOrigin(*_read_ints(numbers, 3))
        added, kept = _read_ints(numbers, 2)
        streams[origin] = added, []
        for length in _read_ints(numbers, kept):
            streams[origin][1].append(record[start : start + length])
            start += length
    return BaseBlock(block, edition, streams, record[start:] if start else record)


def _read_ints(numbers: Iterator[int], count: int) -> list[int]:
    return [next(numbers) for _ in range(count)]
