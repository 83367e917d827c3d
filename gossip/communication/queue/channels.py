"""Non-blocking channels that deliver variable-length records between workers, in order and exactly once.

The byte stream is split into fragments that each fit in one shared buffer (slot). Fragments are assigned round-robin to
the peer's mailboxes, which are queues that hold one unread fragment each. The receiver copies a fragment before
acknowledging it, and reorders fragments that arrive out of order.

If the sender exits, the receiver gets a prefix of the records, and never a partial record.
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
from gosgd.gossip.communication.membership.mailboxes import Announcement, MailboxWriter, MessageDetails
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.queue.peers import KnownPeer, Peers
from gosgd.gossip.communication.transports.base import Slot, Transport
from gosgd.gossip.communication.transports.vector_layout import with_length

Bytes = Any
"""Any one-dimensional byte array that supports the buffer protocol."""
_LENGTH_PREFIX = struct.Struct("<Q")
_THROUGHPUT_WINDOW = 9


class _PendingFragment(NamedTuple):
    number: int
    slot: int


@dataclass(slots=True, eq=False)
class Channel(KnownPeer):
    """State of the bidirectional channel to one peer. `seconds_per_byte` is measured only for remote peers."""

    unsent: deque[tuple[Bytes, Event | None]] = field(default_factory=deque)  # (data, GPU event: data is ready)
    offset: int = 0  # bytes already sent from the first queued buffer
    fragments_sent: int = 0
    fragments_received: int = 0  # excludes fragments that arrived out of order
    unread: dict[int, _PendingFragment] = field(default_factory=dict)  # unacknowledged fragments, by mailbox
    early: dict[int, bytes] = field(default_factory=dict)  # fragments that arrived out of order, by fragment number
    received: bytearray = field(default_factory=bytearray)  # reassembled bytes that are not yet a complete record
    seconds_per_byte: deque[float] = field(default_factory=lambda: deque(maxlen=_THROUGHPUT_WINDOW))

    @property
    def all_acknowledged(self) -> bool:
        """Whether the peer has acknowledged all records."""
        return not self.unsent and not self.unread

    def has_read(self, fragment_count: int) -> bool:
        """Return whether the peer has acknowledged the first `fragment_count` fragments, which must already be sent."""
        return all(fragment.number >= fragment_count for fragment in self.unread.values())

    def send(self, parts: Sequence[Bytes], ready: Event | None = None) -> None:
        """Queue the concatenation of `parts` as one record. They are read later, so the caller must not modify them.

        If the GPU is still writing `parts`, sending waits for the event `ready`.
        """
        self.unsent.append((_LENGTH_PREFIX.pack(sum(map(len, parts))), ready))
        self.unsent.extend((chunk, None) for chunk in parts)


class Channels(Peers[Channel]):
    """A worker's channels to all of its peers.

    Args:
        deliver: called with the sender and the record whenever a complete record arrives.
        timed_bytes: minimum fragment size for bandwidth measurements, since latency dominates smaller fragments.
    """

    def __init__(
        self, transport: Transport, slot_bytes: int, deliver: Callable[[Channel, bytearray], None], timed_bytes: int = 1
    ) -> None:
        super().__init__(transport, Channel)
        self._slot_bytes = slot_bytes
        self._on_record = deliver
        self._min_timed_bytes = timed_bytes
        self._writer = MailboxWriter(transport.words, self._mailboxes)
        self._fence = load_fence()
        inbox_indices = (self._mailboxes.of(transport.me.rank, mailbox) for mailbox in range(transport.blocks))
        self._inboxes = [*map(control_block.announcement_index, inbox_indices)]
        self._workers_to_clean_up = transport.ended_predecessors()
        self.sent_bytes = 0
        self.received_bytes = 0

    # ---- sending

    def flush(self, peer: Channel) -> None:
        """Send queued data to a peer without blocking, until buffers run out or too many fragments are unread."""
        while peer.unsent:
            previous_sequence, mailbox = divmod(peer.fragments_sent, self.transport.blocks)
            if mailbox in peer.unread or not _is_ready(peer.unsent[0][1]):
                return
            slot = self._find_free_slot()
            slot_word = None if slot is None else self.transport.slot_word(slot, True, peer.member)
            if slot is None or slot_word is None:
                return
            chunks = self._take_fragment(peer)
            length = sum(map(len, chunks))
            slot_descriptor = with_length(slot_word, length)
            self._write(self.transport.slot(self.transport.me, slot_descriptor), chunks)
            peer.unread[mailbox] = _PendingFragment(peer.fragments_sent, slot)
            peer.fragments_sent += 1
            self.sent_bytes += length
            self._writer.announce(
                peer.member, mailbox, previous_sequence + 1, MessageDetails(length, 0, slot_descriptor), 0
            )

    def _find_free_slot(self) -> int | None:
        """Return the index of a free send buffer. If all are in use, start allocating another and return None."""
        occupied_slots = {fragment.slot for peer in self.peers for fragment in peer.unread.values()}
        slot = next((slot for slot in range(self.transport.slots()) if slot not in occupied_slots), None)
        if slot is None:
            self.transport.grow()
        return slot

    def _take_fragment(self, peer: Channel) -> list[memoryview]:
        chunks = []
        free_bytes = self._slot_bytes
        while free_bytes and peer.unsent and _is_ready(peer.unsent[0][1]):
            data = peer.unsent[0][0]
            chunk = memoryview(data)[peer.offset : peer.offset + free_bytes]
            chunks.append(chunk)
            free_bytes -= len(chunk)
            peer.offset += len(chunk)
            if peer.offset == len(data):
                peer.unsent.popleft()
                peer.offset = 0
        return chunks

    def _write(self, slot: Slot, chunks: list[memoryview]) -> None:
        memory = slot.numpy().data
        start = 0
        for chunk in chunks:
            memory[start : start + len(chunk)] = chunk
            start += len(chunk)

    # ---- receiving

    def poll(self) -> None:
        """Deliver received records and free the send buffers that peers have read, without blocking."""
        for peer in self.peers:
            if peer.valid and self.transport.readable(peer.member):
                self._receive(peer)
                for mailbox, fragment in [*peer.unread.items()]:
                    sequence = fragment.number // self.transport.blocks + 1
                    if peer.mailboxes.has_acknowledged(self.transport.me, mailbox, sequence):
                        del peer.unread[mailbox]

    def _receive(self, peer: Channel) -> None:
        for mailbox, inbox_index in enumerate(self._inboxes):
            announcement_word = peer.words[inbox_index]
            if announcement_word != peer.seen[mailbox]:
                peer.seen[mailbox] = announcement_word
                self._receive_fragment(peer, mailbox, Announcement.decode(announcement_word))
        if peer.early:
            self._deliver_in_order(peer)

    def _deliver_in_order(self, peer: Channel) -> None:
        while peer.fragments_received in peer.early:
            peer.received += peer.early.pop(peer.fragments_received)
            peer.fragments_received += 1
        while len(peer.received) >= _LENGTH_PREFIX.size:
            end = _LENGTH_PREFIX.size + _LENGTH_PREFIX.unpack_from(peer.received)[0]
            if len(peer.received) < end:
                break
            record = peer.received[_LENGTH_PREFIX.size : end]
            del peer.received[:end]
            self._on_record(peer, record)

    def _receive_fragment(self, peer: Channel, mailbox: int, announcement: Announcement) -> None:
        worker_id = self.transport.me
        if announcement.generation != worker_id.generation:
            return
        self._fence()
        sequence = announcement.sequence
        details = peer.mailboxes.details(worker_id.rank, mailbox, sequence)
        length = details.shares
        try:
            slot = self.transport.slot(peer.member, details.slot_descriptor)
        except FileNotFoundError:  # the sender has exited, and another worker has deleted its message buffers
            return
        peer.early[(sequence - 1) * self.transport.blocks + mailbox] = self._read(slot, length)
        self.received_bytes += length
        if length >= self._min_timed_bytes and (seconds := peer.mailboxes.transfer_s(worker_id.rank, mailbox)):
            peer.seconds_per_byte.append(seconds / length)
        self._writer.acknowledge(peer.member, mailbox, sequence, 0, sequence)

    def _read(self, slot: Slot, length: int) -> bytes:
        return bytes(slot.numpy().data[:length])

    # ---- exited workers

    def remove_dead(self) -> list[WorkerId]:
        """Remove and return the peers that have left or died, after reading their last fragments."""
        exited_peers = [peer for peer in self.peers if self._gone(peer)]
        for peer in exited_peers:
            if peer.valid:
                self._receive(peer)
            self._workers_to_clean_up.append(peer.member)
        if exited_peers:
            self._set_peers([peer for peer in self.peers if peer not in exited_peers])
        while self._workers_to_clean_up:
            self.transport.discard(self._workers_to_clean_up.pop())
        return [peer.member for peer in exited_peers]


def seconds_per_byte(peers: Iterable[Channel]) -> float:
    """Return the slowest peer's median transfer time per byte, or 0 if all peers are on this host."""
    return max((statistics.median(peer.seconds_per_byte) for peer in peers if peer.seconds_per_byte), default=0.0)


def _is_ready(event: Event | None) -> bool:
    return event is None or event.query()
