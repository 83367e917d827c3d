"""Message types of `async_diloco` and their encoding: compressed updates, acknowledgements and full weight blocks."""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.channels import Bytes

_LENGTH_PREFIX = struct.Struct("<Q")
_PACKET, _REPORT, _BASE = range(3)


class PacketOrigin(NamedTuple):
    """Identifies the sender of a sequence of updates, which are numbered from 1."""

    rank: int
    generation: int  # the worker's restart count
    edition: int  # incremented when the worker replaces its global weights, which restarts the numbering

    @property
    def member(self) -> WorkerId:
        return WorkerId(self.rank, self.generation)


class BlockRequest(IntEnum):
    """What a worker requests from a peer for one weight block."""

    PACKETS = 0
    """The worker has these weights, and requests only the compressed updates that it is missing."""
    NOTHING = 1
    """The worker lacks these weights but will fetch them later, so the peer need not keep updates for it."""
    KEEP = 2
    """The worker is fetching these weights elsewhere, so the peer should keep the updates that it may need next."""
    BASE = 3
    """The worker requests the peer's uncompressed copy of these global weights."""


class PacketCounts(NamedTuple):
    """How far a worker has processed the updates from one sender."""

    added: int = 0  # sequence number of the last applied update
    dropped: int = 0  # updates up to this sequence number have been freed, so they can no longer be resent
    relay: bool = False  # asks peers to forward these updates, because their sender no longer delivers them directly


class Packet(NamedTuple):
    """A compressed weight update, with the ID of the worker that created it and its sequence number."""

    block: int
    origin: PacketOrigin
    number: int  # sequence number
    data: Bytes


class BlockReport(NamedTuple):
    """A worker's acknowledgements and requests for one weight block. Each report supersedes the previous one."""

    block: int
    edition: int  # incremented whenever the worker refetches or reinitializes this weight block
    need: BlockRequest
    complete: bool  # the worker has all weight blocks, so it can send them to joining peers
    closed: bool  # the worker will create no more updates
    counts: dict[PacketOrigin, PacketCounts]

    def added(self, origin: PacketOrigin) -> int:
        """Return how many of a sender's updates the reporting worker has applied."""
        return self.counts[origin].added if origin in self.counts else 0


class BaseBlock(NamedTuple):
    """A block of the global weights, together with the sender's log of applied updates."""

    block: int
    edition: int  # echoed from the request, so that the receiver can ignore replies to earlier requests
    streams: dict[PacketOrigin, tuple[int, list[Bytes]]]  # per sender: (number applied, updates kept for resending)
    data: Bytes


Record = Packet | BlockReport | BaseBlock


def encode(record: Record) -> list[Bytes]:
    """Serialize a record as an integer header followed by its payload buffers, which are not copied."""
    if isinstance(record, Packet):
        return [_pack_header([_PACKET, record.block, *record.origin, record.number]), record.data]
    if isinstance(record, BlockReport):
        *fields, counts = record
        entries = [number for origin, count in counts.items() for number in (*origin, *count)]
        return [_pack_header([_REPORT, *fields, len(counts), *entries])]
    header_ints = [_BASE, record.block, record.edition, len(record.streams)]
    for origin, (num_applied, packets) in record.streams.items():
        header_ints += [*origin, num_applied, len(packets), *map(len, packets)]
    return [
        _pack_header(header_ints),
        *(packet for _, packets in record.streams.values() for packet in packets),
        record.data,
    ]


def overhead_bytes(num_origins: int) -> int:
    """Return the bytes sent with each update: its header, plus an acknowledgement entry for every sender."""
    return 88 + 24 * num_origins


def _pack_header(header_ints: list[int]) -> bytes:
    """Pack integers with a length prefix, padded to a multiple of 8 bytes so that the payload is aligned."""
    return struct.pack(
        f"<Q{len(header_ints) + len(header_ints) % 2}I", len(header_ints), *header_ints, *[0] * (len(header_ints) % 2)
    )


def decode(record: bytearray) -> Record:
    """Deserialize the output of `encode`. The argument is modified in place and reused as the payload."""
    (count,) = _LENGTH_PREFIX.unpack_from(record)
    header_ints = iter(struct.unpack_from(f"<{count}I", record, _LENGTH_PREFIX.size))
    del record[: _LENGTH_PREFIX.size + 4 * (count + count % 2)]
    record_type, block = _read_ints(header_ints, 2)
    if record_type == _PACKET:
        return Packet(block, PacketOrigin(*_read_ints(header_ints, 3)), next(header_ints), record)
    if record_type == _REPORT:
        version, request, complete, closed, num_origins = _read_ints(header_ints, 5)
        counts = {}
        for _ in range(num_origins):
            origin = PacketOrigin(*_read_ints(header_ints, 3))
            counts[origin] = PacketCounts(next(header_ints), next(header_ints), bool(next(header_ints)))
        return BlockReport(block, version, BlockRequest(request), bool(complete), bool(closed), counts)
    version, num_origins = _read_ints(header_ints, 2)
    streams: dict[PacketOrigin, tuple[int, list[Bytes]]] = {}
    start = 0
    for _ in range(num_origins):
        origin = PacketOrigin(*_read_ints(header_ints, 3))
        num_applied, num_buffered = _read_ints(header_ints, 2)
        streams[origin] = num_applied, []
        for length in _read_ints(header_ints, num_buffered):
            streams[origin][1].append(record[start : start + length])
            start += length
    return BaseBlock(block, version, streams, record[start:] if start else record)


def _read_ints(header_ints: Iterator[int], count: int) -> list[int]:
    return [next(header_ints) for _ in range(count)]
