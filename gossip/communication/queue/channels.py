"""Non-blocking channels that deliver variable-length records between workers, in order and exactly once.

The byte stream is split into fragments that each fit in one shared buffer (slot). Fragments are assigned round-robin to
the peer's mailboxes, which are queues that hold one unread fragment each. The receiver copies a fragment before
acknowledging it, and reorders fragments that arrive out of order.

If the sender exits, the receiver gets a prefix of the records, and never a partial record. Each fragment is reported to
the `Clock`, and in simulated time it stays invisible until its transfer has ended.
"""

import statistics
import struct
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Event, Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.mailboxes import Announcement, MailboxWriter, MessageDetails
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.queue.copy_backends import MemoryPinner
from gosgd.gossip.communication.queue.peers import KnownPeer, Peers
from gosgd.gossip.communication.transports.base import Slot, Transport
from gosgd.gossip.communication.transports.vector_layout import with_length

Bytes = Any
"""Any one-dimensional byte array that supports the buffer protocol. A payload to send may also be a GPU tensor."""
_LENGTH_PREFIX = struct.Struct("<Q")
_THROUGHPUT_WINDOW = 9


class _Header(bytes):
    """The start of a record. Unlike the payload, it does not grow with the size of a simulated model."""


def _copy_bytes(destination: memoryview, source: Bytes) -> None:
    """Copy without holding the GIL, which the network thread needs."""
    if isinstance(source, Tensor):
        torch.frombuffer(destination, dtype=torch.uint8).copy_(source)
    else:
        np.copyto(np.frombuffer(destination, np.uint8), np.frombuffer(source, np.uint8))


class _PendingFragment(NamedTuple):
    number: int
    slot: int
    start: int  # position in the byte stream


@dataclass(slots=True, eq=False)
class Channel(KnownPeer):
    """State of the bidirectional channel to one peer. `seconds_per_byte` is measured only for remote peers."""

    unsent: deque[tuple[Bytes, Event | None]] = field(default_factory=deque)  # (data, GPU event: data is ready)
    offset: int = 0  # bytes already sent from the first queued buffer
    bytes_queued: int = 0  # length of the outgoing byte stream so far
    bytes_sent: int = 0
    fragments_sent: int = 0
    fragments_received: int = 0  # excludes fragments that arrived out of order
    unread: dict[int, _PendingFragment] = field(default_factory=dict)  # unacknowledged fragments, by mailbox
    early: dict[int, Bytes] = field(default_factory=dict)  # fragments that arrived out of order, by fragment number
    received: Bytes = field(default_factory=lambda: bytearray(_LENGTH_PREFIX.size))  # the next length, or its record
    received_count: int = 0  # bytes of `received` that are filled
    awaits_length: bool = True
    seconds_per_byte: deque[float] = field(default_factory=lambda: deque(maxlen=_THROUGHPUT_WINDOW))

    @property
    def all_acknowledged(self) -> bool:
        """Whether the peer has acknowledged all records."""
        return not self.unsent and not self.unread

    @property
    def bytes_read(self) -> int:
        """The position in the outgoing byte stream up to which the peer has acknowledged everything."""
        fragments = [*self.unread.values()]  # a copy, because the progress display asks from another thread
        return min((fragment.start for fragment in fragments), default=self.bytes_sent)

    def has_read(self, fragment_count: int) -> bool:
        """Return whether the peer has acknowledged the first `fragment_count` fragments, which must already be sent."""
        return all(fragment.number >= fragment_count for fragment in self.unread.values())

    def send(self, parts: Sequence[Bytes], ready: Event | None = None) -> None:
        """Queue a header and payloads as one record. They are read later, so the caller must not modify them.

        If the GPU is still writing `parts`, sending waits for the event `ready`.
        """
        header, *payloads = parts
        length = sum(map(len, parts))
        self.unsent.append((_Header(_LENGTH_PREFIX.pack(length) + bytes(header)), ready))
        self.unsent.extend((payload, None) for payload in payloads)
        self.bytes_queued += _LENGTH_PREFIX.size + length


class Channels(Peers[Channel]):
    """A worker's channels to all of its peers.

    Args:
        deliver: called with the sender and the record whenever a complete record arrives.
        timed_bytes: minimum fragment size for bandwidth measurements, since latency dominates smaller fragments.
        allocate: returns writable memory of a given length, for an incoming record or for data that have to wait.
        pinner: pins the send buffers, if payloads come from a GPU.
    """

    def __init__(
        self,
        transport: Transport,
        slot_bytes: int,
        deliver: Callable[[Channel, Bytes], None],
        timed_bytes: int = 1,
        allocate: Callable[[int], Bytes] = bytearray,
        pinner: MemoryPinner | None = None,
    ) -> None:
        super().__init__(transport, Channel)
        self._slot_bytes = slot_bytes
        self._on_record = deliver
        self._allocate = allocate
        self._pinner = pinner
        self._min_timed_bytes = timed_bytes
        self._writer = MailboxWriter(transport.words, self._mailboxes)
        self._fence = load_fence()
        inbox_indices = (self._mailboxes.of(transport.me.rank, mailbox) for mailbox in range(transport.blocks))
        self._inboxes = [*map(control_block.announcement_index, inbox_indices)]
        self._workers_to_clean_up = transport.ended_predecessors()
        self.sent_bytes = 0
        self.received_bytes = 0

    # ---- sending

    def send_snapshot(self, peer: Channel, parts: Sequence[Bytes]) -> None:
        """Send a record whose payloads the caller may modify afterwards. Only what cannot leave at once is copied."""
        peer.send(parts)
        self.flush(peer)
        unsent_payloads = min(len(parts) - 1, len(peer.unsent))
        for index in range(-unsent_payloads, 0):
            peer.unsent[index] = self._copy_of(peer.unsent[index][0]), None

    def _copy_of(self, data: Bytes) -> Bytes:
        copy = self._allocate(len(data))
        _copy_bytes(memoryview(copy), data)
        return copy

    def flush(self, peer: Channel) -> None:
        """Send queued data to a peer without blocking, until buffers run out or too many fragments are unread."""
        while peer.unsent:
            previous_sequence, mailbox = divmod(peer.fragments_sent, self.transport.blocks)
            if mailbox in peer.unread or not self._is_ready(peer.unsent[0][1]):
                return
            slot = self._find_free_slot()
            slot_word = None if slot is None else self.transport.slot_word(slot, True, peer.member)
            if slot is None or slot_word is None:
                return
            chunks = self._take_fragment(peer)
            length = sum(map(len, chunks))
            slot_descriptor = with_length(slot_word, length, self._slot_bytes)
            self._write(self.transport.slot(self.transport.me, slot_descriptor), chunks)
            peer.unread[mailbox] = _PendingFragment(peer.fragments_sent, slot, peer.bytes_sent)
            peer.bytes_sent += length
            peer.fragments_sent += 1
            self.sent_bytes += length
            self.transport.clock.recorder.send(peer.member.rank, length, (peer.member, mailbox))
            self._writer.announce(
                peer.member, mailbox, previous_sequence + 1, MessageDetails(length, 0, slot_descriptor), 0
            )
            if self.transport.clock.simulated:
                header_bytes = sum(len(chunk) for chunk in chunks if isinstance(getattr(chunk, "obj", None), _Header))
                key = _transfer_key(self.transport.me, peer.member, mailbox)
                self.transport.clock.send(key, peer.member.rank, length - header_bytes, header_bytes)

    def _is_ready(self, event: Event | None) -> bool:
        if event is not None and self.transport.clock.simulated:  # GPU timing must not affect a simulation
            event.synchronize()
        return event is None or event.query()

    def _find_free_slot(self) -> int | None:
        """Return the index of a free send buffer. If all are in use, start allocating another and return None."""
        occupied_slots = {fragment.slot for peer in self.peers for fragment in peer.unread.values()}
        slot = next((slot for slot in range(self.transport.slots()) if slot not in occupied_slots), None)
        if slot is None:
            self.transport.grow()
            if self.transport.clock.simulated and self.transport.slots() > len(occupied_slots):
                return len(occupied_slots)  # allocation takes no simulated time
        return slot

    def _take_fragment(self, peer: Channel) -> list[Bytes]:
        chunks = []
        free_bytes = self._slot_bytes
        while free_bytes and peer.unsent and self._is_ready(peer.unsent[0][1]):
            data = peer.unsent[0][0]
            chunk = (data if isinstance(data, Tensor) else memoryview(data))[peer.offset : peer.offset + free_bytes]
            chunks.append(chunk)
            free_bytes -= len(chunk)
            peer.offset += len(chunk)
            if peer.offset == len(data):
                peer.unsent.popleft()
                peer.offset = 0
        return chunks

    def _write(self, slot: Slot, chunks: list[Bytes]) -> None:
        if self._pinner is not None:
            self._pinner.request(slot)
        memory = slot.numpy().data
        start = 0
        for chunk in chunks:
            _copy_bytes(memory[start : start + len(chunk)], chunk)
            start += len(chunk)

    # ---- receiving

    def poll(self) -> None:
        """Deliver received records and free the send buffers that peers have read, without blocking."""
        peers = [peer for peer in self.peers if peer.valid and self.transport.readable(peer.member)]
        if self.transport.clock.simulated:
            self._receive_in_order_of_arrival(peers)
        else:
            for peer in peers:
                self._receive(peer)
        self.read_acknowledgements(peers)

    def read_acknowledgements(self, peers: Iterable[Channel]) -> None:
        """Free the send buffers that these peers have read."""
        clock, me = self.transport.clock, self.transport.me
        for peer in peers:
            for mailbox, fragment in [*peer.unread.items()]:
                sequence = fragment.number // self.transport.blocks + 1
                if clock.simulated and clock.acknowledgement_in_flight(_transfer_key(me, peer.member, mailbox)):
                    continue
                if peer.mailboxes.has_acknowledged(me, mailbox, sequence):
                    del peer.unread[mailbox]
                    clock.recorder.confirm((peer.member, mailbox))

    def _new_announcements(self, peer: Channel) -> list[tuple[int, int]]:
        """Return the mailbox and the announcement of each unread fragment, starting with the next in the stream."""
        count = len(self._inboxes)
        mailboxes = ((peer.fragments_received + offset) % count for offset in range(count))
        words = ((mailbox, peer.words[self._inboxes[mailbox]]) for mailbox in mailboxes)
        return [(mailbox, word) for mailbox, word in words if word != peer.seen[mailbox]]

    def _receive(self, peer: Channel) -> None:
        for mailbox, word in self._new_announcements(peer):
            self._receive_fragment(peer, mailbox, word)

    def _receive_in_order_of_arrival(self, peers: list[Channel]) -> None:
        clock, me = self.transport.clock, self.transport.me
        arrivals = []
        for peer in peers:
            for mailbox, word in self._new_announcements(peer):
                key = _transfer_key(peer.member, me, mailbox)
                if not clock.in_flight(key):
                    start, end = clock.reception(key)
                    seconds = end - start if clock.crosses_link(me.rank, peer.member.rank) else 0.0
                    arrivals.append((end, peer, mailbox, word, seconds))
        for _, peer, mailbox, word, seconds in sorted(arrivals, key=lambda arrival: arrival[0]):
            self._receive_fragment(peer, mailbox, word, seconds)

    def _receive_fragment(self, peer: Channel, mailbox: int, word: int, simulated_s: float = 0.0) -> None:
        peer.seen[mailbox] = word
        announcement = Announcement.decode(word)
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
        records = self._reassemble(peer, (sequence - 1) * self.transport.blocks + mailbox, self._read(slot, length))
        self.received_bytes += length
        is_timed = length >= self._min_timed_bytes
        if is_timed and (seconds := simulated_s or peer.mailboxes.transfer_s(worker_id.rank, mailbox)):
            peer.seconds_per_byte.append(seconds / length)
        self._writer.acknowledge(peer.member, mailbox, sequence, 0, sequence)
        for record in records:
            self._on_record(peer, record)

    def _read(self, slot: Slot, length: int) -> Bytes:
        return slot.numpy().data[:length]

    def _reassemble(self, peer: Channel, number: int, fragment: Bytes) -> list[Bytes]:
        """Copy a fragment out of its message buffer, and return the records that it completes."""
        if number != peer.fragments_received:
            peer.early[number] = self._copy_of(fragment)
            return []
        records = []
        while fragment is not None:
            records += self._append(peer, memoryview(fragment))
            peer.fragments_received += 1
            fragment = peer.early.pop(peer.fragments_received, None)
        return records

    def _append(self, peer: Channel, data: memoryview) -> list[Bytes]:
        records: list[Bytes] = []
        while True:
            count = min(len(data), len(peer.received) - peer.received_count)
            _copy_bytes(memoryview(peer.received)[peer.received_count : peer.received_count + count], data[:count])
            peer.received_count += count
            data = data[count:]
            if peer.received_count < len(peer.received):
                return records
            if peer.awaits_length:
                peer.received = self._allocate(*_LENGTH_PREFIX.unpack(peer.received))
            else:
                records.append(peer.received)
                peer.received = bytearray(_LENGTH_PREFIX.size)
            peer.awaits_length = not peer.awaits_length
            peer.received_count = 0

    # ---- exited workers

    def discover(self) -> None:
        """Open channels to the workers that have started since the last call."""
        if newcomers := self.newcomers():
            self.remove_dead()
            self.admit(newcomers)

    def check_members(self) -> None:
        if self.is_check_due():
            self.remove_dead()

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


def _transfer_key(sender: WorkerId, receiver: WorkerId, mailbox: int) -> str:
    return f"{sender.rank} {receiver.rank} {mailbox}"
