"""Mailboxes: shared-memory fields through which senders announce messages and receivers acknowledge them.

A mailbox is a one-message queue between a worker and one peer rank, for one block of the model's weights. It holds only
metadata, including the message's push-sum weight (mass). The model weights are in a separate buffer.
"""

from typing import NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import (
    LOST_BIT,
    RECLAIM_OR_PARITY_BIT,
    UINT64_MASK,
    ControlBlock,
    MailboxLayout,
)
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence


class Announcement(NamedTuple):
    """A sender's notification that its latest message to a peer is ready to be read."""

    sequence: int  # 1-based message number within the mailbox, or 0 if the mailbox has never been used
    generation: int  # restart count of the intended receiver
    is_reclaimed: bool  # the sender took the message back, because the receiver exited without reading it
    given_up: bool  # the message counts as lost, because the receiver exited and may or may not have read it

    @classmethod
    def decode(cls, word: int) -> Announcement:
        sequence = control_block.unpack_sequence(word)
        generation = control_block.unpack_generation(word)
        return cls(
            sequence, generation, is_reclaimed=bool(word & RECLAIM_OR_PARITY_BIT), given_up=bool(word & LOST_BIT)
        )

    @property
    def outstanding(self) -> bool:
        """Whether a message has been sent, and the sender has neither taken it back nor declared it lost."""
        return self.sequence > 0 and not self.is_reclaimed and not self.given_up


class MessageDetails(NamedTuple):
    """Metadata that the receiver needs to merge a message."""

    shares: int  # push-sum weight of the message
    step: int  # the sender's step at send time
    slot_descriptor: int  # packed buffer index and wire format


class LoadTag(NamedTuple):
    """The newest load of weights, such as a roll-back, that the weights in a message have gone through."""

    number: int = 0  # counts the loads
    step: int = 0
    start: int = 0  # the loaded tensors lie between these offsets of the flat vector
    stop: int = 0


class MailboxReader:
    """Reads one worker's shared record of sent and received messages. In every method, `rank` is the peer's rank."""

    __slots__ = ("_acknowledgements", "_announcements", "_control_block")

    def __init__(self, words: ControlBlock, mailboxes: MailboxLayout) -> None:
        self._control_block = words
        self._announcements, self._acknowledgements = mailboxes.announcements, mailboxes.acknowledgements

    def used_outboxes(self) -> list[tuple[int, int]]:
        """Return (rank, block) for each mailbox through which the worker has ever sent a message."""
        return self._used_mailboxes(self._announcements)

    def used_inboxes(self) -> list[tuple[int, int]]:
        """Return (rank, block) for each mailbox through which the worker has ever received a message."""
        return self._used_mailboxes(self._acknowledgements)

    def _used_mailboxes(self, indices: list[range]) -> list[tuple[int, int]]:
        words = self._control_block
        return [(rank, block) for rank, row in enumerate(indices) for block, index in enumerate(row) if words[index]]

    def announcement(self, rank: int, block: int) -> Announcement:
        return Announcement.decode(self._control_block[self._announcements[rank][block]])

    def details(self, rank: int, block: int, sequence: int) -> MessageDetails:
        """Return a sent message's metadata, which the sender may overwrite once the message is acknowledged."""
        offset = self._announcements[rank][block] + control_block.DETAILS_OFFSETS[sequence & 1]
        mass_units = self._control_block[offset + control_block.MASS]
        step = self._control_block[offset + control_block.SENDER_STEP]
        slot_descriptor = self._control_block[offset + control_block.SLOT]
        return MessageDetails(mass_units, step, slot_descriptor)

    def transfer_s(self, rank: int, block: int) -> float:
        """Return the network transfer time of the latest message, or 0 if the sender is on this host."""
        return self._control_block[self._announcements[rank][block] + control_block.TRANSFER_NS] / 1e9

    def departure(self, rank: int, block: int) -> float:
        """Return the time of `MailboxWriter.set_departure`."""
        index = self._announcements[rank][block]
        return self._control_block[index + control_block.DEPARTURE_NS] / 1e9

    def load_tag(self, rank: int, block: int) -> LoadTag:
        index = self._announcements[rank][block] + control_block.LOAD_TAG
        return LoadTag(*[self._control_block[index + offset] for offset in range(len(LoadTag._fields))])

    def reported_transfer_end(self, rank: int, block: int) -> float:
        """Return when the last byte of the latest message from a remote rank left its sender, on the sender's clock."""
        index = self._acknowledgements[rank][block]
        return self._control_block[index + control_block.TRANSFER_END_NS] / 1e9

    def has_acknowledged(self, sender: WorkerId, block: int, sequence: int) -> bool:
        """Return whether the worker has acknowledged this message or a later message in the same mailbox."""
        word = self._control_block[self._acknowledgements[sender.rank][block]]
        return word & ~RECLAIM_OR_PARITY_BIT >= control_block.pack_sequence(sequence, sender.generation)

    def sent_mass(self, rank: int, block: int, sequence: int) -> int:
        """Return the total push-sum weight sent to a rank, up to and including message number `sequence`."""
        offset = self._announcements[rank][block] + control_block.DETAILS_OFFSETS[sequence & 1]
        return self._control_block[offset + control_block.SENT_MASS]

    def received_mass(self, rank: int, block: int) -> int:
        """Return the total push-sum weight of all acknowledged messages from a rank."""
        index = self._acknowledgements[rank][block]
        word = self._control_block[index]
        if not word:
            return 0
        buffer_index = 1 if word & RECLAIM_OR_PARITY_BIT else 0
        return self._control_block[index + control_block.RECEIVED_MASS + buffer_index]

    def total_lost_mass(self, rank: int, block: int) -> int:
        """Return the total push-sum weight of the messages to a rank that the sender has declared lost."""
        return self._control_block[self._announcements[rank][block] + control_block.LOST_MASS]


class MailboxWriter:
    """Writes this worker's message notifications and acknowledgements to shared memory, where peers poll them.

    Each method commits its change with a single final store, so a crash before that store is harmless.
    """

    def __init__(self, words: ControlBlock, mailboxes: MailboxLayout) -> None:
        self._control_block = words
        self._announcements, self._acknowledgements = mailboxes.announcements, mailboxes.acknowledgements
        self._fence = load_fence()

    def set_departure(self, rank: int, block: int, seconds: float) -> None:
        """Tell the network thread when to send the message that is announced next. 0 means that it is not paced."""
        index = self._announcements[rank][block]
        self._control_block[index + control_block.DEPARTURE_NS] = round(seconds * 1e9)

    def set_load_tag(self, rank: int, block: int, tag: LoadTag) -> None:
        """Tag the message that is announced next. The receiver must have acknowledged the previous one."""
        start = self._announcements[rank][block] + control_block.LOAD_TAG
        for index, word in enumerate(tag, start):
            self._control_block[index] = word

    def announce(self, receiver: WorkerId, block: int, sequence: int, details: MessageDetails, sent_mass: int) -> None:
        """Notify the receiver of a message. `sent_mass` is the cumulative push-sum weight, including this message."""
        index = self._announcements[receiver.rank][block]
        offset = index + control_block.DETAILS_OFFSETS[sequence & 1]
        self._control_block[offset + control_block.SLOT] = details.slot_descriptor
        self._control_block[offset + control_block.MASS] = details.shares
        self._control_block[offset + control_block.SENDER_STEP] = details.step
        self._control_block[offset + control_block.SENT_MASS] = sent_mass & UINT64_MASK
        self._fence()
        self._control_block[index] = control_block.pack_sequence(sequence, receiver.generation)

    def acknowledge(self, sender: WorkerId, block: int, sequence: int, received_mass: int, ack_count: int) -> None:
        """Tell the sender that its message has been read.

        Args:
            received_mass: cumulative push-sum weight received from this rank for this block, including this message.
            ack_count: number of messages in that total. Its parity selects which of two words stores `received_mass`,
                so that the word that peers may be reading is not overwritten.
        """
        index = self._acknowledgements[sender.rank][block]
        buffer_index = ack_count % 2
        self._control_block[index + control_block.RECEIVED_MASS + buffer_index] = received_mass & UINT64_MASK
        self._fence()
        self._control_block[index] = control_block.pack_sequence(sequence, sender.generation) | (
            RECLAIM_OR_PARITY_BIT if buffer_index else 0
        )

    def report_transfer_end(self, rank: int, block: int, seconds: float) -> None:
        """Record the time for `reported_transfer_end`. It reaches the sender with the acknowledgement."""
        index = self._acknowledgements[rank][block]
        self._control_block[index + control_block.TRANSFER_END_NS] = round(max(0.0, seconds) * 1e9)

    def mark_reclaimed(self, receiver: WorkerId, block: int, sequence: int) -> None:
        """Mark an unread message as reclaimed, meaning that the sender has merged it back into its own weights."""
        index = self._announcements[receiver.rank][block]
        self._control_block[index] = control_block.pack_sequence(sequence, receiver.generation) | RECLAIM_OR_PARITY_BIT

    def mark_lost(self, receiver: WorkerId, block: int, sequence: int, mass_units: int) -> None:
        index = self._announcements[receiver.rank][block]
        lost_mass_index = index + control_block.LOST_MASS
        self._control_block[lost_mass_index] = (self._control_block[lost_mass_index] + mass_units) & UINT64_MASK
        self._fence()
        self._control_block[index] = control_block.pack_sequence(sequence, receiver.generation) | LOST_BIT


def count_sent_messages(words: ControlBlock, capacity: int, blocks: int) -> int:
    """Return how many messages a worker has sent, by summing the sequence numbers of its mailboxes."""
    reader = MailboxReader(words, MailboxLayout(capacity, blocks))
    return sum(reader.announcement(rank, block).sequence for rank in range(capacity) for block in range(blocks))
