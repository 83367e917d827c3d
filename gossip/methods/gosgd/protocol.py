"""GoSGD's lock-free, non-blocking message protocol.

The sender copies its weights into a free message buffer (slot) and announces the message with one atomic store to
shared memory. The receiver merges directly from that buffer and acknowledges with one store, which frees the buffer.
Each shared word has a single writer and a single store transfers push-sum weight (mass), so a crash between any two
instructions neither loses nor duplicates mass.

A message carries one block of the weights, and there is at most one unread message per sender, receiver and block. The
queue records the mass of each message in shared memory, but the worker's own mass belongs to algorithm.py.

On a GPU, the announcement is deferred until the copy completes, and the acknowledgement until the merge completes (see
completion_queue.py). The worker's mass changes as soon as the operation is enqueued, before peers can see the change.
"""

import logging
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import NamedTuple

from gosgd.gossip.communication.membership.mailboxes import Announcement, MailboxReader, MailboxWriter, MessageDetails
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.open_file_limit import limit_reached
from gosgd.gossip.communication.membership.status import any_joining
from gosgd.gossip.communication.queue.completion_queue import CompletionQueue
from gosgd.gossip.communication.queue.mass import MAX_MASS
from gosgd.gossip.communication.queue.message import Batch, Counters, Message, MessageId, Payload, Peer, PendingSend
from gosgd.gossip.communication.queue.peers import Peers
from gosgd.gossip.communication.transports.base import SlotLostError, Transport
from gosgd.gossip.communication.transports.vector_layout import is_compressed, with_block
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_MAX_STEP = 1 << 48
_MAX_STRAGGLER_STEPS = 12
"""Within a host, a peer that leaves messages unread for longer is busy, however often that happens."""
_ACTIVE = int(State.ACTIVE)  # a plain int avoids a slow Enum lookup in the loop over peers, which is a hot path


class _SlotRef(NamedTuple):
    """The message buffer chosen for an outgoing message."""

    slot: int
    slot_descriptor: int  # the encoded buffer address that is stored in the message header
    holds_weights: bool  # the buffer was already written for another peer, so no copy is needed


class MessageQueue(Peers[Peer]):
    """One worker's endpoint of the message queues to and from all its peers.

    `try_send` sends a message. `arrived` and `left_behind` yield those that this worker gets, and the caller must pass
    each to `merge` before it takes the next.

    Args:
        payload: writes and merges the weights.
        patience: stop sending to a peer that leaves a message unread for more than this many steps.
        slot_limit: maximum number of message buffers, unless all are held by busy peers; 0 means no limit.
        transit_steps: steps for which a message normally occupies its buffer, such as during an asynchronous GPU copy.
            More buffers are allocated only if a message is older than this.

    Attributes:
        on_delivered: if set, gets the receiver, and the start and end of the transfer, of each acknowledged message.
        schedule: if set, returns the time at which a new message to a peer may leave, or None if it is not paced.
    """

    on_delivered: Callable[[Peer, float, float], None] | None = None
    schedule: Callable[[Peer], float | None] | None = None

    def __init__(
        self, transport: Transport, payload: Payload, patience: int = 50, slot_limit: int = 0, transit_steps: int = 0
    ) -> None:
        super().__init__(transport, Peer)
        self.payload = payload
        self.patience = patience
        self.slot_limit = slot_limit
        self.transit_steps = transit_steps
        self.counters = Counters()
        self._catch_up_until = 0  # until this step, blocks that waited for a busy peer may leave in a burst
        self._writer = MailboxWriter(transport.words, self._mailboxes)
        self._fence = load_fence()
        self._completions = CompletionQueue(blocking=transport.clock.simulated)
        # For each weight block, the index of the shared-memory word in which a peer signals a message to this worker.
        self._inbox_indices = [*enumerate(self._mailboxes.announcements[transport.me.rank])]
        self._workers_to_clean_up = transport.ended_predecessors()
        # Message counts and push-sum weight sent and received so far, with one entry per peer and weight block.
        self._sequence_numbers = [0] * self._mailboxes.total
        self._sent_mass = [0] * self._mailboxes.total
        self._received_mass = [0] * self._mailboxes.total
        self._received_counts = [0] * self._mailboxes.total
        self._held_mass = 0
        self._cancelled: list[Message] = []

    def report_masses(self, masses: list[int]) -> None:
        """Note this worker's mass for each block. The peers see the first, and no message may overflow the sum."""
        self.status.set_held_mass(masses[0])
        self._held_mass = sum(masses)

    def _mailbox_reader(self, worker_id: WorkerId) -> MailboxReader:
        return MailboxReader(self.transport.open(worker_id), self._mailboxes)

    # ---- peers

    def available(self, step: int) -> list[Peer]:
        """Return the active, reachable peers that have not left a message unread for more than `patience` steps."""
        return [
            peer
            for peer in self.reachable()
            if peer.status.state == _ACTIVE
            and (not peer.pending or all(step - message.step <= self.patience for message in peer.pending.values()))
        ]

    def joining_peers(self) -> list[Peer]:
        """Return the peers that are waiting for weights, and may get them from this worker."""
        if not any_joining(self.peer_statuses):
            return []
        joining = [peer for peer in self.reachable() if peer.state() == State.JOINING]
        return [peer for peer in joining if self.joining.may_send_first_weights(peer.member)]

    def _is_busy(self, peer: Peer, step: int) -> bool:
        """Return whether a peer takes much longer than usual to read a message, for example during an evaluation.

        A straggler or a slow link is not busy, because its delay is the usual one. Simulated time has no such pauses.
        """
        transport = self.transport
        if not peer.pending or transport.clock.simulated:
            return False
        if peer.read_steps > _MAX_STRAGGLER_STEPS and transport.same_host(transport.me, peer.member):
            return True  # its next evaluation may follow at once, so it must first read one message in time
        max_steps = max(2, self.transit_steps, 2 * peer.read_steps - self.transit_steps)
        return any(step - message.step > max_steps for message in peer.pending.values())

    def has_read(self, peer: Peer, block: int = 0) -> bool:
        """Return whether a peer has read the last message in which this worker sent it this block of the weights."""
        if block in peer.pending:
            self._free_acknowledged_slots(peer)
        return block not in peer.pending

    def has_unread(self, peer: Peer, block: int = 0) -> bool:
        """Return whether a peer appears to have an unread message from any worker, to avoid redundant sends.

        Also return True if a joining peer has already read such a message, since it needs initial weights only once.
        """
        senders = [self.transport.me, *(other.member for other in self.peers if other is not peer)]
        for sender in senders:
            announcement = self._mailbox_reader(sender).announcement(peer.member.rank, block)
            if not announcement.outstanding or announcement.generation != peer.member.generation:
                continue
            if peer.state() == State.JOINING and not peer.status.process_steps:
                return True
            # Acknowledgements between workers on different hosts are not visible to this worker.
            ack_is_visible = self.transport.same_host(sender, peer.member)
            if ack_is_visible and not peer.mailboxes.has_acknowledged(sender, block, announcement.sequence):
                return True
        return block in peer.pending

    # ---- sending

    def try_send(self, peer: Peer, mass: int, step: int, block: int, batch: Batch | None, exact: bool) -> bool:
        """Send one block of the weights together with `mass`.

        Args:
            batch: the messages whose buffers can be reused. It is updated in place.
            exact: disables compression, as does a peer that is joining or has asked for this block exactly.

        Returns:
            False if nothing was sent: the peer is busy or has not read the previous message, no buffer that the peer
            can read is free, or the payload was not approved. On a GPU, the last is known only later, and the mass
            then comes back as a message.
        """
        if not batch:  # once is enough for all the messages of a step
            self.payload.begin_batch()
            for other in self.reachable():
                if other.pending:
                    self._free_acknowledged_slots(other)
                    if self._is_busy(other, step):
                        self._catch_up_until = step + self.transport.blocks
        counter_increment = 1 if block == 0 else 0
        if block in peer.pending or self._is_busy(peer, step):
            self.counters.skipped_unread += counter_increment
            return False
        if batch is None:
            batch = {}
        slot_ref = self._find_slot(peer, step, block, batch, exact)
        if slot_ref is None:
            self.counters.skipped_no_slot += counter_increment
            return False
        mailbox = self._mailboxes.of(peer.member.rank, block)
        self._sequence_numbers[mailbox] += 1
        message_id = MessageId(self.transport.me, peer.member, self._sequence_numbers[mailbox], block)
        slot = None if slot_ref.holds_weights else self.transport.slot(self.transport.me, slot_ref.slot_descriptor)
        event = self.payload.write(slot, message_id)
        message = PendingSend(message_id, slot_ref.slot, slot_ref.slot_descriptor, mass, step)
        peer.pending[block] = message
        batch[block] = message
        peer.net_sent += mass
        self.counters.sent += counter_increment
        self._completions.add(event, partial(self._announce, peer, message))
        if block not in peer.pending:  # cancelled at once, so the caller simply keeps the mass
            self._cancelled.pop()
            return False
        return True

    def _find_slot(self, peer: Peer, step: int, block: int, batch: Batch, exact: bool) -> _SlotRef | None:
        """Find a buffer for a message. If all are occupied, return None and possibly allocate another for later."""
        exact = exact or peer.state() == State.JOINING or peer.status.wants_exact(block)
        earlier_send = batch.get(block)
        if (
            earlier_send is not None
            and self._use_same_memory(earlier_send.id.receiver, peer.member)
            and self._slot_address(earlier_send.slot, exact, peer, block) == earlier_send.slot_descriptor
        ):
            return _SlotRef(earlier_send.slot, earlier_send.slot_descriptor, holds_weights=True)
        unread_messages = [message for other in self.peers if other.pending for message in other.pending.values()]
        occupied_slots = {message.slot for message in [*unread_messages, *batch.values()]}
        slot = next((slot for slot in self.transport.slots_for(peer.member) if slot not in occupied_slots), None)
        if slot is None:
            if self._may_add_slot(peer, unread_messages, step):
                self.transport.grow()
            return None
        slot_descriptor = self._slot_address(slot, exact, peer, block)
        return None if slot_descriptor is None else _SlotRef(slot, slot_descriptor, holds_weights=False)

    def _use_same_memory(self, receiver: WorkerId, other: WorkerId) -> bool:
        """Return False if only one of them reads GPU memory: another copy there is cheaper than an upload."""
        transport = self.transport
        return not transport.in_gpu_memory or transport.slots_for(receiver) == transport.slots_for(other)

    def _may_add_slot(self, receiver: Peer, unread_messages: list[PendingSend], step: int) -> bool:
        """Return whether the traffic needs another buffer. Buffers that a busy peer holds are not replaced."""
        if not self.transport.slots() and receiver.state() == State.JOINING:
            return True  # it cannot wait for postponed buffers
        is_leaving = self.status.state == State.LEAVING
        if self.transport.clock.simulated:
            if is_leaving:
                return True
        elif is_leaving or self.status.finished:  # without steps, messages never age, so any peer may be busy
            return is_leaving and not receiver.pending
        busy_peers = [peer for peer in self.peers if self._is_busy(peer, step)]
        if busy_peers:  # one buffer must remain for the other peers
            busy_slots = {message.slot for peer in busy_peers for message in peer.pending.values()}
            return len(busy_slots) >= self.transport.slots()
        if self.transit_steps:
            if all(step - message.step <= self.transit_steps for message in unread_messages):
                return False
        elif step < self._catch_up_until:
            return False
        return not self.slot_limit or self.transport.slots() < self.slot_limit

    def _slot_address(self, slot: int, exact: bool, peer: Peer, block: int) -> int | None:
        """Return a send buffer's address for the message header, or None if the peer cannot access the buffer yet."""
        address = self.transport.slot_word(slot, exact, peer.member)
        return None if address is None else with_block(address, block)

    def _announce(self, peer: Peer, message: PendingSend) -> None:
        _, receiver, sequence, block = message.id
        mailbox = self._mailboxes.of(receiver.rank, block)
        if not self.payload.approve(message.id):
            # The weights have diverged, so undo the send. This is safe because the peer has not been notified yet.
            del peer.pending[block]
            self._sequence_numbers[mailbox] -= 1
            self._cancelled.append(Message(message.id, message.shares, message.step, slot=None, is_own=True))
            peer.net_sent -= message.shares
            if block == 0:
                self.counters.sent -= 1
            return
        self._sent_mass[mailbox] += message.shares
        header = MessageDetails(message.shares, message.step, message.slot_descriptor)
        transport = self.transport
        if self.schedule is not None:
            message.announced_at = self.schedule(peer)
        if not transport.same_host(transport.me, receiver):
            self._writer.set_departure(receiver.rank, block, message.announced_at or 0.0)
        self._writer.announce(receiver, block, sequence, header, self._sent_mass[mailbox])
        if transport.clock.simulated:
            slot = transport.slot(transport.me, message.slot_descriptor)
            nbytes = slot.nbytes
            if transport.clock.model_bytes is not None:
                nbytes = transport.spec.bytes_for_scaling(slot, message.slot_descriptor)
            key = self._mailbox_key(transport.me, receiver, block)
            transport.clock.send(key, receiver.rank, nbytes, departure=message.announced_at)

    @cached_property
    def _name(self) -> str:
        return self.transport.directory.path.name

    def _mailbox_key(self, sender: WorkerId, receiver: WorkerId, block: int) -> str:
        """Return a unique name for one sender-to-receiver channel, by which the simulated clock tracks messages."""
        return f"{self._name} {sender.rank} {receiver.rank} {block}"

    def is_read_at_this_instant(self) -> bool:
        """In simulated time, return whether a peer whose step ends right now has yet to read a message from here."""
        clock, me = self.transport.clock, self.transport.me
        return clock.simulated and any(
            clock.is_due(peer.member) and not clock.in_flight(self._mailbox_key(me, peer.member, block))
            for peer in self.peers
            for block, message in peer.pending.items()
            if not peer.mailboxes.has_acknowledged(me, block, message.id.sequence)
        )

    def _free_acknowledged_slots(self, peer: Peer, has_exited: bool = False) -> None:
        clock, me = self.transport.clock, self.transport.me
        simulates_delay = clock.simulated and not has_exited
        read_messages = []
        for block, message in [*peer.pending.items()]:
            if simulates_delay and clock.acknowledgement_in_flight(self._mailbox_key(me, peer.member, block)):
                continue
            if peer.mailboxes.has_acknowledged(me, block, message.id.sequence):
                del peer.pending[block]
                read_messages.append(message)
                clock.recorder.confirm((self.transport, message.id))
                if self.on_delivered is not None and message.announced_at is not None:
                    self.on_delivered(peer, message.announced_at, self._transfer_end(peer, block))
        if read_messages:
            peer.read_steps = self.status.step - read_messages[0].step  # that of the oldest message

    def _transfer_end(self, peer: Peer, block: int) -> float:
        transport = self.transport
        if transport.clock.simulated:
            return transport.clock.transfer_end(self._mailbox_key(transport.me, peer.member, block))
        return peer.mailboxes.reported_transfer_end(transport.me.rank, block)

    # ---- receiving

    def arrived(self) -> Iterator[Message]:
        """Yield the new messages from all peers, and free the send buffers that they have read."""
        transport, clock = self.transport, self.transport.clock
        self._completions.run_completed()
        while self._cancelled:
            yield self._cancelled.pop()
        for peer in self.peers:
            for block, inbox_index in self._inbox_indices:
                # Usually nothing has arrived, so compare the raw announcement without decoding it.
                if peer.words[inbox_index] == peer.seen[block] or not transport.readable(peer.member):
                    continue
                if clock.simulated and clock.in_flight(self._mailbox_key(peer.member, transport.me, block)):
                    continue
                if (message := self._open(peer, block)) is not None:
                    yield message
            if peer.pending and transport.readable(peer.member):
                self._free_acknowledged_slots(peer)
        self.payload.finish_merges()

    def _open(self, peer: Peer, block: int) -> Message | None:
        """Return a peer's new message for one block, if there is a valid one."""
        me = self.transport.me
        _, inbox_index = self._inbox_indices[block]
        raw_announcement = peer.words[inbox_index]
        if raw_announcement == peer.seen[block] or not peer.valid:
            return None
        peer.seen[block] = raw_announcement
        announcement = Announcement.decode(raw_announcement)
        if announcement.is_reclaimed or announcement.generation != me.generation:
            return None
        self._fence()
        header = peer.mailboxes.details(me.rank, block, announcement.sequence)
        slot = None
        try:
            self._validate_header(header)
            slot = self.transport.slot(peer.member, header.slot_descriptor)
        except SlotLostError as error:
            _log.warning("worker %d: takes the mass of a message without its weights: %s", me.rank, error)
        except (OSError, ValueError, LookupError) as error:
            if limit_reached(error):
                raise
            self._exclude_peer(peer, error)
            return None
        needs_weights = self.payload.needs_own_weights and is_compressed(header.slot_descriptor)
        if needs_weights and self.status.is_missing_block(block):
            slot = None  # it was sent before this worker diverged, and cannot be decoded with diverged weights
        peer.net_sent -= header.shares
        return Message(MessageId(peer.member, me, announcement.sequence, block), header.shares, header.step, slot)

    def merge(self, message: Message, weight: float) -> None:
        """Average a message into the weights with this coefficient, and then release its buffer."""
        event = None if message.slot is None else self.payload.merge(message.slot, weight, message.step, message.id)
        counter_increment = 1 if message.id.block == 0 else 0
        if not message.is_own:
            self.counters.received += counter_increment
            self._completions.add(event, partial(self._acknowledge, message))
        elif message.slot is not None:  # a cancelled message was never announced
            self.counters.returned += counter_increment
            self._completions.add(event, partial(self._retract_announcement, message))

    def _validate_header(self, header: MessageDetails) -> None:
        max_mass = MAX_MASS - self._held_mass
        if not 0 < header.shares <= max_mass:
            raise UserError(
                f"got a message with {header.shares:,} shares of push-sum weight while holding {self._held_mass:,},"
                f" expected 1 to {max_mass:,}"
            )
        if header.step > _MAX_STEP:
            raise UserError(f"got step {header.step:,}, expected at most {_MAX_STEP:,}")

    def _exclude_peer(self, peer: Peer, error: Exception) -> None:
        peer.valid = False
        _log.warning(
            "worker %d: left out of the exchange, because its message header is invalid: %s", peer.member.rank, error
        )

    def _acknowledge(self, message: Message) -> None:
        sender, _, sequence, block = message.id
        mailbox = self._mailboxes.of(sender.rank, block)
        self._received_mass[mailbox] += message.mass
        self._received_counts[mailbox] += 1
        self._writer.acknowledge(sender, block, sequence, self._received_mass[mailbox], self._received_counts[mailbox])

    def finish(self) -> None:
        """Wait for all GPU copies and merges, then notify the peers of the sent and merged messages."""
        self._completions.finish()

    # ---- peers that have exited or failed

    def left_behind(self) -> Iterator[Message]:
        """Remove the peers that have left or are known to have failed, and yield the messages that would be lost.

        These are their last messages to this worker, and this worker's messages that they never read. Removing a peer
        waits for the GPU, but never for another worker.
        """
        if exited_peers := [peer for peer in self.peers if self._gone(peer)]:
            self.finish()
            while self._cancelled:
                yield self._cancelled.pop()
            for peer in exited_peers:
                yield from self._remove_peer(peer)
            self.payload.finish_merges()
            self.finish()
        self._workers_to_clean_up = [
            worker_id for worker_id in self._workers_to_clean_up if not self._free_worker_slots(worker_id)
        ]

    def _remove_peer(self, peer: Peer) -> Iterator[Message]:
        transport = self.transport
        for block in range(transport.blocks):
            if (message := self._open(peer, block)) is not None:
                yield message
        # Ask whether all acknowledgements have arrived before reading them, or a late one could be missed.
        acks_known = transport.acknowledgements_known(peer.member)
        self._free_acknowledged_slots(peer, has_exited=True)
        for unread in peer.pending.values():
            if acks_known:
                slot = transport.slot(transport.me, unread.slot_descriptor)
                yield Message(unread.id, unread.shares, unread.step, slot, is_own=True)
            else:
                self._mark_lost(unread)
        self._set_peers([other for other in self.peers if other is not peer])
        self._workers_to_clean_up.append(peer.member)

    def _retract_announcement(self, message: Message) -> None:
        _, receiver, sequence, block = message.id
        self._sent_mass[self._mailboxes.of(receiver.rank, block)] -= message.mass
        self._writer.mark_reclaimed(receiver, block, sequence)

    def _mark_lost(self, message: PendingSend) -> None:
        """Write off an unacknowledged message. Taking its push-sum weight back would duplicate it if it was read."""
        _, receiver, sequence, block = message.id
        self._writer.mark_lost(receiver, block, sequence, message.shares)
        if block == 0:
            self.counters.given_up += 1

    def _free_worker_slots(self, worker_id: WorkerId) -> bool:
        """Free an exited worker's buffers unless a live worker still has to read them. Return True if freed."""
        mailboxes = self._mailbox_reader(worker_id)
        for rank, block in mailboxes.used_outboxes():
            announcement = mailboxes.announcement(rank, block)
            receiver = WorkerId(rank, announcement.generation)
            if not announcement.outstanding or not self.transport.same_host(worker_id, receiver):
                continue
            if receiver != self.transport.me and self._ended(receiver):
                continue
            if not self._mailbox_reader(receiver).has_acknowledged(worker_id, block, announcement.sequence):
                return False
        self.transport.discard(worker_id)
        return True
