"""Channels: records of any length from one worker to another, each delivered once and in order, without waiting.

A channel uses the lanes and slots of the message queue (protocol.py). Its bytes are cut into *fragments* of at most one
slot, which take the lanes in turn. Each lane holds one unread fragment. The receiver copies a fragment before it
acknowledges it, and puts fragments that have overtaken each other back in order.

If the sender ends, the receiver has the first records of the channel, and never a part of one.
"""

from __future__ import annotations

import statistics
import struct
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Event

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.mailboxes import Announcement, Details, MailboxWriter
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.queue.peers import KnownPeer, Peers
from gosgd.gossip.communication.transports.base import Slot, Transport
from gosgd.gossip.communication.transports.vector_layout import with_length

Bytes = Any
"""Any object with the buffer protocol and one dimension of bytes."""
_LENGTH = struct.Struct("<Q")
_TIMED_FRAGMENTS = 9


class _Unread(NamedTuple):
    number: int
    slot: int


@dataclass(slots=True, eq=False)
class Channel(KnownPeer):
    """Another worker, and the two channels between it and this one.

    Attributes:
        unsent: bytes that are not in a slot yet, each with the event after which they are complete.
        offset: number of bytes at the beginning of `unsent` that have been sent.
        fragments_sent, fragments_received: numbers so far. The second does not include `early`.
        unread: the fragments that the peer has not acknowledged, by lane.
        early: fragments that have arrived before an earlier one, by number.
        received: bytes that have arrived in order and are no whole record yet.
        seconds_per_byte: at which recent fragments from another host have arrived.
    """

    unsent: deque[tuple[Bytes, Event | None]] = field(default_factory=deque)
    offset: int = 0
    fragments_sent: int = 0
    fragments_received: int = 0
    unread: dict[int, _Unread] = field(default_factory=dict)
    early: dict[int, bytes] = field(default_factory=dict)
    received: bytearray = field(default_factory=bytearray)
    seconds_per_byte: deque[float] = field(default_factory=lambda: deque(maxlen=_TIMED_FRAGMENTS))

    @property
    def drained(self) -> bool:
        """Whether the peer has acknowledged all records."""
        return not self.unsent and not self.unread

    def has_read(self, fragments: int) -> bool:
        """Return whether the peer has acknowledged the first fragments, which have been sent."""
        return all(fragment.number >= fragments for fragment in self.unread.values())

    def send(self, parts: Sequence[Bytes], ready: Event | None = None) -> None:
        """Append a record that consists of `parts`. They are not copied now, and must not change after `ready`."""
        self.unsent.append((_LENGTH.pack(sum(map(len, parts))), ready))
        self.unsent.extend((part, None) for part in parts)


class Channels(Peers[Channel]):
    """One worker's end of the channels between it and all others.

    Args:
        slot_bytes: size of a slot.
        deliver: is called with the sender and each record that has arrived.
        timed_bytes: size from which a fragment says how fast the link is. Smaller ones only show its latency.

    Attributes:
        sent_bytes, received_bytes: of all fragments so far.
    """

    def __init__(
        self, transport: Transport, slot_bytes: int, deliver: Callable[[Channel, bytearray], None], timed_bytes: int = 1
    ) -> None:
        super().__init__(transport, Channel)
        self._slot_bytes = slot_bytes
        self._deliver = deliver
        self._timed_bytes = timed_bytes
        self._writer = MailboxWriter(transport.words, self._mailboxes)
        self._fence = load_fence()
        own_lanes = (self._mailboxes.of(transport.me.rank, mailbox) for mailbox in range(transport.blocks))
        self._inboxes = [*map(control_block.announcement, own_lanes)]
        self._undiscarded = transport.ended_predecessors()
        self.sent_bytes = 0
        self.received_bytes = 0

    # ---- sending

    def flush(self, peer: Channel) -> None:
        """Announce as many fragments to a peer as its lanes and the free slots allow."""
        while peer.unsent:
            earlier, mailbox = divmod(peer.fragments_sent, self.transport.blocks)
            if mailbox in peer.unread or not _is_ready(peer.unsent[0][1]):
                return
            slot = self._free_slot()
            word = None if slot is None else self.transport.slot_word(slot, True, peer.member)
            if slot is None or word is None:
                return
            parts = self._take_fragment(peer)
            length = sum(map(len, parts))
            location = with_length(word, length)
            self._write(self.transport.slot(self.transport.me, location), parts)
            peer.unread[mailbox] = _Unread(peer.fragments_sent, slot)
            peer.fragments_sent += 1
            self.sent_bytes += length
            self._writer.announce(peer.member, mailbox, earlier + 1, Details(length, 0, location), 0)

    def _free_slot(self) -> int | None:
        """Return a slot without an unread fragment. If there is none, one is added for a later call."""
        occupied = {fragment.slot for peer in self.peers for fragment in peer.unread.values()}
        slot = next((slot for slot in range(self.transport.slots()) if slot not in occupied), None)
        if slot is None:
            self.transport.grow()
        return slot

    def _take_fragment(self, peer: Channel) -> list[memoryview]:
        parts = []
        room = self._slot_bytes
        while room and peer.unsent and _is_ready(peer.unsent[0][1]):
            data = peer.unsent[0][0]
            part = memoryview(data)[peer.offset : peer.offset + room]
            parts.append(part)
            room -= len(part)
            peer.offset += len(part)
            if peer.offset == len(data):
                peer.unsent.popleft()
                peer.offset = 0
        return parts

    def _write(self, slot: Slot, parts: list[memoryview]) -> None:
        memory = slot.numpy().data
        start = 0
        for part in parts:
            memory[start : start + len(part)] = part
            start += len(part)

    # ---- receiving

    def poll(self) -> None:
        """Deliver the records that have arrived, and free the slots of acknowledged fragments. This never waits."""
        for peer in self.peers:
            if peer.valid and self.transport.readable(peer.member):
                self._receive(peer)
                for mailbox, fragment in [*peer.unread.items()]:
                    sequence = fragment.number // self.transport.blocks + 1
                    if peer.mailboxes.has_acknowledged(self.transport.me, mailbox, sequence):
                        del peer.unread[mailbox]

    def _receive(self, peer: Channel) -> None:
        for mailbox, inbox in enumerate(self._inboxes):
            word = peer.words[inbox]
            if word != peer.seen[mailbox]:
                peer.seen[mailbox] = word
                self._receive_fragment(peer, mailbox, Announcement.decode(word))
        if peer.early:
            self._deliver_in_order(peer)

    def _deliver_in_order(self, peer: Channel) -> None:
        while peer.fragments_received in peer.early:
            peer.received += peer.early.pop(peer.fragments_received)
            peer.fragments_received += 1
        while len(peer.received) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(peer.received)[0]
            if len(peer.received) < end:
                break
            record = peer.received[_LENGTH.size : end]
            del peer.received[:end]
            self._deliver(peer, record)

    def _receive_fragment(self, peer: Channel, mailbox: int, announcement: Announcement) -> None:
        me = self.transport.me
        if announcement.generation != me.generation:
            return
        self._fence()
        sequence = announcement.sequence
        details = peer.mailboxes.details(me.rank, mailbox, sequence)
        length = details.shares
        try:
            slot = self.transport.slot(peer.member, details.location)
        except FileNotFoundError:  # the sender has ended, and another worker has freed its slots
            return
        peer.early[(sequence - 1) * self.transport.blocks + mailbox] = self._read(slot, length)
        self.received_bytes += length
        if length >= self._timed_bytes and (seconds := peer.mailboxes.transfer_s(me.rank, mailbox)):
            peer.seconds_per_byte.append(seconds / length)
        self._writer.acknowledge(peer.member, mailbox, sequence, 0, sequence)

    def _read(self, slot: Slot, length: int) -> bytes:
        return bytes(slot.numpy().data[:length])

    # ---- workers that have ended

    def remove_dead(self) -> list[WorkerId]:
        """Remove the peers that have left or are proven dead, after reading their last fragments, and return them."""
        gone = [peer for peer in self.peers if self._gone(peer)]
        for peer in gone:
            if peer.valid:
                self._receive(peer)
            self._undiscarded.append(peer.member)
        if gone:
            self._set_peers([peer for peer in self.peers if peer not in gone])
        while self._undiscarded:
            self.transport.discard(self._undiscarded.pop())
        return [peer.member for peer in gone]


def seconds_per_byte(peers: Iterable[Channel]) -> float:
    """Return how slowly bytes have lately arrived from the slowest of some peers. It is 0 within a host."""
    return max((statistics.median(peer.seconds_per_byte) for peer in peers if peer.seconds_per_byte), default=0.0)


def _is_ready(event: Event | None) -> bool:
    return event is None or event.query()
