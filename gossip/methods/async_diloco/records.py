"""What workers send each other through their channels: packets, reports, and blocks of the base."""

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
    """A member that numbers its packets of a block from 1. It begins again, in a new *edition*, with each new base."""

    rank: int
    generation: int
    edition: int

    @property
    def member(self) -> WorkerId:
        """The member that has made the packets."""
        return WorkerId(self.rank, self.generation)


class Need(IntEnum):
    """What a member wants for a block from the receiver of its report."""

    PACKETS = 0
    """It has the block, and wants the packets that it lacks."""
    NOTHING = 1
    """It will ask for the block later."""
    KEEP = 2
    """It has asked another member for the block, and will want the packets that are not in it."""
    BASE = 3
    """It asks the receiver for the block."""


class Count(NamedTuple):
    """The packets of one origin at one member.

    Attributes:
        added: its base contains the packets 1 to this number.
        dropped: it can no longer pass on the packets 1 to this number.
        relay: whether it wants the packets from every member, because the origin no longer sends them to it.
    """

    added: int = 0
    dropped: int = 0
    relay: bool = False


class Packet(NamedTuple):
    """A packet with its number."""

    block: int
    origin: PacketOrigin
    number: int
    data: Bytes


class BlockReport(NamedTuple):
    """The state of one block at a member. A later report replaces an earlier one.

    Attributes:
        edition: grows whenever the member asks for the block, or begins with its own.
        complete: whether the member has all blocks, so that it can give them to others.
        closed: whether it makes no more packets.
    """

    block: int
    edition: int
    need: Need
    complete: bool
    closed: bool
    counts: dict[PacketOrigin, Count]

    def added(self, origin: PacketOrigin) -> int:
        """Return the number of packets of an origin that the base contains."""
        return self.counts[origin].added if origin in self.counts else 0


class BaseBlock(NamedTuple):
    """A block of the base, and the log of its sender.

    Attributes:
        edition: of the report that has asked for it.
        streams: for each origin, the number of packets that the block contains, and the last ones of them.
    """

    block: int
    edition: int
    streams: dict[PacketOrigin, tuple[int, list[Bytes]]]
    data: Bytes


Record = Packet | BlockReport | BaseBlock


def encode(record: Record) -> list[Bytes]:
    """Return the parts of a record: a list of numbers, and then its data, which is not copied."""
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
    """Return the bytes that travel with the data of a packet: its numbers, and a report on this many origins."""
    return 88 + 24 * origins


def _pack(numbers: list[int]) -> bytes:
    """The length is a multiple of 8 bytes, so that the data after it is aligned."""
    return struct.pack(f"<Q{len(numbers) + len(numbers) % 2}I", len(numbers), *numbers, *[0] * (len(numbers) % 2))


def decode(record: bytearray) -> Record:
    """Return the record whose parts `encode` has given. The argument becomes its data."""
    (count,) = _COUNT.unpack_from(record)
    numbers = iter(struct.unpack_from(f"<{count}I", record, _COUNT.size))
    del record[: _COUNT.size + 4 * (count + count % 2)]
    kind, block = _next(numbers, 2)
    if kind == _PACKET:
        return Packet(block, PacketOrigin(*_next(numbers, 3)), next(numbers), record)
    if kind == _REPORT:
        edition, need, complete, closed, origins = _next(numbers, 5)
        counts = {}
        for _ in range(origins):
            origin = PacketOrigin(*_next(numbers, 3))
            counts[origin] = Count(next(numbers), next(numbers), bool(next(numbers)))
        return BlockReport(block, edition, Need(need), bool(complete), bool(closed), counts)
    edition, origins = _next(numbers, 2)
    streams: dict[PacketOrigin, tuple[int, list[Bytes]]] = {}
    start = 0
    for _ in range(origins):
        origin = PacketOrigin(*_next(numbers, 3))
        added, kept = _next(numbers, 2)
        streams[origin] = added, []
        for length in _next(numbers, kept):
            streams[origin][1].append(record[start : start + length])
            start += length
    return BaseBlock(block, edition, streams, record[start:] if start else record)


def _next(numbers: Iterator[int], count: int) -> list[int]:
    return [next(numbers) for _ in range(count)]
