"""Message queue protocol: announce, acknowledge and return messages without locks and without waiting.

The sender copies its weights into a free slot of its own and announces the message with one store to a control word.
The receiver merges straight from that slot and acknowledges with one store; then the slot is free again. Every word has
one writer, and a single store transfers mass. So none is lost or counted twice if a process dies between instructions.

Large models are exchanged in blocks. A message carries one block of the weights, and every block has a mass of its own.
At most one message per block and ordered pair of workers is unread.

On a GPU the announcement waits until the copy is complete, and the acknowledgement until the merge is (see
completion_queue.py). `mass` runs ahead of the control words then: it changes as soon as a copy or merge is requested.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.mailboxes import Announcement, Details, MailboxReader, MailboxWriter
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.open_file_limit import limit_reached
from gosgd.gossip.communication.queue.completion_queue import CompletionQueue
from gosgd.gossip.communication.queue.mass import LIMIT, SCANT, merge_weight, shares_to_mint
from gosgd.gossip.communication.queue.message import Copies, Counters, Merge, MessageId, Peer, PendingSend, Write
from gosgd.gossip.communication.queue.peers import Peers
from gosgd.gossip.communication.transports.base import Slot, SlotLostError, Transport
from gosgd.gossip.communication.transports.vector_layout import with_block
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_MAX_STEP = 1 << 48
_ACTIVE = int(State.ACTIVE)  # a look-up in an Enum takes longer than reading a peer's state


class _SlotRef(NamedTuple):
    """Where a new message lies.

    Attributes:
        slot: number of the slot.
        location: the SLOT word of the message.
        filled: whether an earlier message has copied the present weights into this slot.
    """

    slot: int
    location: int
    filled: bool


class MessageQueue(Peers[Peer]):
    """One worker's end of the queues between it and all others.

    Args:
        transport: storage of control words and slots.
        mass: shares that this worker holds, for all blocks together.
        write: copies this worker's weights into a slot. It gets no slot if one contains the weights already.
        merge: merges a slot into this worker's weights.
        patience: a peer that leaves a message unread for more than this many steps is no longer chosen.
        slot_limit: number of slots above which none is added, except in place of those that stopped peers hold. With
            0 a slot is added whenever all are occupied.
        transit_steps: steps for which a message may hold its slot although the peer reads it at once, as on a GPU. No
            slot is added for such messages.
        approve: returns whether the weights that were written for a message may be sent. It is called once the copy is
            complete. A message that it refuses is never announced, and its mass stays.

    Attributes:
        masses: shares that this worker holds, by block.
    """

    def __init__(
        self,
        transport: Transport,
        mass: int,
        write: Write,
        merge: Merge,
        patience: int = 50,
        slot_limit: int = 0,
        transit_steps: int = 0,
        approve: Callable[[MessageId], bool] | None = None,
    ) -> None:
        super().__init__(transport, Peer)
        self.mass = mass
        self.write = write
        self.merge = merge
        self.patience = patience
        self.slot_limit = slot_limit
        self.transit_steps = transit_steps
        self.approve = approve
        self.counters = Counters()
        blocks = transport.blocks
        self._writer = MailboxWriter(transport.words, self._mailboxes)
        self._fence = load_fence()
        self._completions = CompletionQueue(blocking=transport.clock.simulated)
        # For each block, the index of the word in which a peer announces a message to this worker.
        self._inboxes = [
            (block, control_block.announcement(self._mailboxes.of(transport.me.rank, block))) for block in range(blocks)
        ]
        self._undiscarded = transport.ended_predecessors()
        # Running totals, by lane.
        self._sequence = [0] * self._mailboxes.total
        self._sent = [0] * self._mailboxes.total
        self._received = [0] * self._mailboxes.total
        self._receipts = [0] * self._mailboxes.total
        each, rest = divmod(self.mass, blocks)
        self.masses = [each + 1 if block < rest else each for block in range(blocks)]
        self.status.set_held_mass(self.masses[0])

    def _add_mass(self, block: int, shares: int) -> None:
        self.masses[block] += shares
        self.mass += shares
        self.status.set_held_mass(self.masses[0])

    def _lanes_of(self, member: WorkerId) -> MailboxReader:
        return MailboxReader(self.transport.open(member), self._mailboxes)

    # ---- peers

    def available(self, step: int) -> list[Peer]:
        """Return the peers that a message may go to: active, in reach, and reading within `patience` steps."""
        return [
            peer
            for peer in self.reachable()
            if peer.status.state == _ACTIVE
            and (not peer.pending or all(step - message.step <= self.patience for message in peer.pending.values()))
        ]

    def has_read(self, peer: Peer, block: int = 0) -> bool:
        """Return whether a peer has read this worker's last message with a block."""
        self._release(peer)
        return block not in peer.pending

    def has_unread(self, peer: Peer, block: int = 0) -> bool:
        """Return whether any worker's message to a peer seems to be unread. This is a hint that saves messages.

        A new peer needs one message with each block. For it, a message that has been read counts, too.
        """
        senders = [self.transport.me, *(other.member for other in self.peers if other is not peer)]
        for sender in senders:
            announcement = self._lanes_of(sender).announcement(peer.member.rank, block)
            if not announcement.outstanding or announcement.generation != peer.member.generation:
                continue
            if peer.state() == State.JOINING and not peer.status.process_steps:
                return True
            # Acknowledgements between workers of different hosts are unknown here.
            known = self.transport.same_host(sender, peer.member)
            if known and not peer.mailboxes.has_acknowledged(sender, block, announcement.sequence):
                return True
        return block in peer.pending

    # ---- sending

    def push(
        self, peer: Peer, shares: int, step: int, block: int = 0, copies: Copies | None = None, exact: bool = False
    ) -> bool:
        """Send one block of the weights with `shares` of its mass.

        Args:
            copies: messages since the last change of the weights, whose slots can be used again. This one is added.
            exact: whether the weights must not be rounded. Those for a joining peer never are.

        Returns:
            False if the message was skipped and the mass kept: there are no shares to send, the peer has not read the
            last message, no slot that it can read is free, or the weights were not approved.
        """
        if shares <= 0:
            return False
        for other in self.reachable():
            if other.pending:
                self._release(other)
        counted = 1 if block == 0 else 0
        if block in peer.pending:
            self.counters.skipped_unread += counted
            return False
        if copies is None:
            copies = {}
        place = self._place(peer, step, block, copies, exact)
        if place is None:
            self.counters.skipped_no_slot += counted
            return False
        assert shares <= self.masses[block]
        mailbox = self._mailboxes.of(peer.member.rank, block)
        self._sequence[mailbox] += 1
        message_id = MessageId(self.transport.me, peer.member, self._sequence[mailbox], block)
        slot = None if place.filled else self.transport.slot(self.transport.me, place.location)
        event = self.write(slot, message_id)
        message = PendingSend(message_id, place.slot, place.location, shares, step)
        peer.pending[block] = message
        copies[block] = message
        self._add_mass(block, -shares)
        peer.net_sent += shares
        self.counters.sent += counted
        self._completions.add(event, partial(self._announce, peer, message))
        return block in peer.pending

    def _place(self, peer: Peer, step: int, block: int, copies: Copies, exact: bool) -> _SlotRef | None:
        """Find the slot for a message. If all are occupied, the message is skipped, and a slot may be added."""
        exact = peer.state() == State.JOINING or exact
        copy = copies.get(block)
        if copy is not None and self._location(copy.slot, exact, peer, block) == copy.location:
            return _SlotRef(copy.slot, copy.location, filled=True)
        unread = [message for other in self.peers if other.pending for message in other.pending.values()]
        occupied = {message.slot for message in [*unread, *copies.values()]}
        slot = next((slot for slot in range(self.transport.slots()) if slot not in occupied), None)
        if slot is None:
            if self._may_add_slot(unread, step):
                self.transport.grow()
            return None
        location = self._location(slot, exact, peer, block)
        return None if location is None else _SlotRef(slot, location, filled=False)

    def _may_add_slot(self, unread: list[PendingSend], step: int) -> bool:
        if self.status.state == State.LEAVING:  # a leaving worker makes no steps to wait for
            return True
        if self.transit_steps and all(step - message.step <= self.transit_steps for message in unread):
            return False
        if not self.slot_limit:
            return True
        held_by_stopped = {message.slot for message in unread if step - message.step > self.patience}
        return self.transport.slots() - len(held_by_stopped) < self.slot_limit

    def _location(self, slot: int, exact: bool, peer: Peer, block: int) -> int | None:
        """Return the SLOT word of a message, or None if the peer cannot read this slot yet."""
        word = self.transport.slot_word(slot, exact, peer.member)
        return None if word is None else with_block(word, block)

    def _announce(self, peer: Peer, message: PendingSend) -> None:
        _, receiver, sequence, block = message.id
        mailbox = self._mailboxes.of(receiver.rank, block)
        if self.approve is not None and not self.approve(message.id):
            # No control word knows of the message yet, and no later one is in its lane.
            del peer.pending[block]
            self._sequence[mailbox] -= 1
            self._add_mass(block, message.shares)
            peer.net_sent -= message.shares
            if block == 0:
                self.counters.sent -= 1
            return
        self._sent[mailbox] += message.shares
        details = Details(message.shares, message.step, message.location)
        self._writer.announce(receiver, block, sequence, details, self._sent[mailbox])
        transport = self.transport
        if transport.clock.simulated:
            nbytes = transport.slot(transport.me, message.location).nbytes
            transport.clock.send(self._lane_name(transport.me, receiver, block), receiver.rank, nbytes)

    def _lane_name(self, sender: WorkerId, receiver: WorkerId, block: int) -> str:
        """Identify a message for the clock. Groups of added tensors have their own directories and the same clock."""
        return f"{self.transport.directory.path.name} {sender.rank} {receiver.rank} {block}"

    def _release(self, peer: Peer) -> None:
        """Free the slots of the messages that a peer has acknowledged."""
        for block, message in [*peer.pending.items()]:
            if peer.mailboxes.has_acknowledged(self.transport.me, block, message.id.sequence):
                del peer.pending[block]

    # ---- receiving

    def poll(self) -> int:
        """Merge all announced messages, and free the slots of those that peers have acknowledged. This never waits.

        Returns:
            The number of messages merged.
        """
        self._completions.run_completed()
        merged = 0
        for peer in self.peers:
            # After most steps nothing has arrived, so this loop compares raw words and decodes nothing.
            for block, inbox in self._inboxes:
                if (peer.pending or peer.words[inbox] != peer.seen[block]) and self.transport.readable(peer.member):
                    merged += self._receive_arrived(peer)
                    self._release(peer)
                    break
        return merged

    def _receive_arrived(self, peer: Peer) -> int:
        transport = self.transport
        if not transport.clock.simulated:
            return self._receive_all(peer)
        return sum(
            self._receive(peer, block)
            for block in range(transport.blocks)
            if not transport.clock.in_flight(self._lane_name(peer.member, transport.me, block))
        )

    def _receive_all(self, peer: Peer) -> int:
        return sum([self._receive(peer, block) for block in range(self.transport.blocks)])

    def _receive(self, peer: Peer, block: int) -> int:
        """Merge the newest message of a peer with a block, if it is new. Return the number of messages merged."""
        me = self.transport.me
        _, inbox = self._inboxes[block]
        word = peer.words[inbox]
        if word == peer.seen[block] or not peer.valid:
            return 0
        peer.seen[block] = word
        announcement = Announcement.decode(word)
        if announcement.taken_back or announcement.generation != me.generation:
            return 0
        self._fence()
        details = peer.mailboxes.details(me.rank, block, announcement.sequence)
        slot = None
        try:
            self._check(details)
            slot = self.transport.slot(peer.member, details.location)
        except SlotLostError as error:
            if not self.transport.dead(peer.member):
                # The message is received again when its sender is gone.
                peer.slot_lost = True
                peer.seen[block] = 0
                self._ignore(peer, error)
                return 0
            _log.warning(
                "worker %d: died before its last message was read, so the weights in that message are lost: %s",
                peer.member.rank,
                error,
            )
        except (OSError, ValueError, LookupError) as error:
            if limit_reached(error):
                raise
            self._ignore(peer, error)
            return 0
        self._accept(MessageId(peer.member, me, announcement.sequence, block), details, slot)
        peer.net_sent -= details.shares
        return 1

    def _accept(self, message_id: MessageId, details: Details, slot: Slot | None) -> None:
        """Merge and acknowledge a valid message. If its slot was lost, only its mass is taken."""
        block = message_id.block
        first_weights = slot is not None and self.status.lacks(block)
        event = None
        if slot is not None:
            weight = 1.0 if first_weights else merge_weight(self.masses[block], details.shares)
            event = self.merge(slot, weight, details.step, message_id)
        self._add_mass(block, details.shares)
        if block == 0:
            self.counters.received += 1
        self._completions.add(event, partial(self._acknowledge, message_id, details.shares))
        if first_weights:
            self.status.receive_block(block)

    def _check(self, details: Details) -> None:
        """Check that the mass and the step of a message are possible."""
        most = LIMIT - self.mass
        if not 0 < details.shares <= most:
            raise UserError(
                f"got a message with {details.shares:,} shares of push-sum weight while holding {self.mass:,},"
                f" expected 1 to {most:,}"
            )
        if details.step > _MAX_STEP:
            raise UserError(f"got step {details.step:,}, expected at most {_MAX_STEP:,}")

    def _ignore(self, peer: Peer, error: Exception) -> None:
        peer.valid = False
        _log.warning(
            "worker %d: left out of the exchange, because its message header is invalid: %s", peer.member.rank, error
        )

    def _acknowledge(self, message_id: MessageId, shares: int) -> None:
        sender, _, sequence, block = message_id
        mailbox = self._mailboxes.of(sender.rank, block)
        self._received[mailbox] += shares
        self._receipts[mailbox] += 1
        self._writer.acknowledge(sender, block, sequence, self._received[mailbox], self._receipts[mailbox])

    def finish(self) -> None:
        """Wait until the GPU has completed all copies and merges, and update the control words."""
        self._completions.finish()

    def mint(self) -> None:
        """Add shares to blocks that have almost none, and record them. Only the ratios of masses matter."""
        for block, mass in enumerate(self.masses):
            if mass < SCANT:
                shares = shares_to_mint(peer.status.held_mass for peer in self.peers)
                self.status.add_minted_mass(shares)
                self._add_mass(block, shares)

    # ---- workers that have ended

    def remove_dead(self) -> list[WorkerId]:
        """Remove peers that left or are proven dead, after reading their last message and taking back an unread one.

        A returned message is merged like any other, because its mass belongs to the weights in it. If a peer is gone,
        this waits for the GPU. It never waits for another worker.

        Returns:
            The members that were removed.
        """
        gone = [peer for peer in self.peers if self._gone(peer)]
        if gone:
            self.finish()
            for peer in gone:
                self._remove(peer)
            self.finish()
        self._undiscarded = [member for member in self._undiscarded if not self._discard(member)]
        return [peer.member for peer in gone]

    def _remove(self, peer: Peer) -> None:
        if peer.slot_lost:
            peer.valid = True
        self._receive_all(peer)
        # This is read before `_release`, because the last acknowledgement may arrive at any moment.
        complete = self.transport.acknowledgements_known(peer.member)
        self._release(peer)
        for message in peer.pending.values():
            if complete:
                self._take_back(message)
            else:
                self._give_up(message)
        self._set_peers([other for other in self.peers if other is not peer])
        self._undiscarded.append(peer.member)

    def _take_back(self, message: PendingSend) -> None:
        block = message.id.block
        slot = self.transport.slot(self.transport.me, message.location)
        event = self.merge(slot, merge_weight(self.masses[block], message.shares), message.step, message.id)
        self._add_mass(block, message.shares)
        if block == 0:
            self.counters.returned += 1
        self._completions.add(event, partial(self._withdraw, message))

    def _withdraw(self, message: PendingSend) -> None:
        _, receiver, sequence, block = message.id
        self._sent[self._mailboxes.of(receiver.rank, block)] -= message.shares
        self._writer.take_back(receiver, block, sequence)

    def _give_up(self, message: PendingSend) -> None:
        """Count a message as lost. Its receiver may have merged it, and its mass must not count twice."""
        _, receiver, sequence, block = message.id
        self._writer.give_up(receiver, block, sequence, message.shares)
        if block == 0:
            self.counters.given_up += 1

    def _discard(self, member: WorkerId) -> bool:
        """Free the slots of an ended worker, unless they hold an unread message to a living one. Return if they are."""
        mailboxes = self._lanes_of(member)
        for rank, block in mailboxes.announced():
            announcement = mailboxes.announcement(rank, block)
            receiver = WorkerId(rank, announcement.generation)
            if not announcement.outstanding or not self.transport.same_host(member, receiver):
                continue
            if receiver != self.transport.me and self._ended(receiver):
                continue
            if not self._lanes_of(receiver).has_acknowledged(member, block, announcement.sequence):
                return False
        self.transport.discard(member)
        return True
