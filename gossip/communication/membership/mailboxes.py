"""Announcements and acknowledgements in the control words of a member.

A lane is the queue between a member and one other rank, for one block of the weights. The message protocol, the audit
of the mass and the network thread all read lanes through `MailboxReader`. Only the protocol writes them.
"""

from __future__ import annotations

from typing import NamedTuple

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import FLAG, GIVEN_UP, MASK, ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence


class Announcement(NamedTuple):
    """The newest message in a lane.

    Attributes:
        sequence: number of the message in its lane, from 1. It is 0 if the lane has never been used.
        generation: of the member that the message is for.
        taken_back: whether the sender has merged the message itself, because the receiver ended without reading it.
        given_up: whether the receiver has ended, and it is unknown whether it had read the message.
    """

    sequence: int
    generation: int
    taken_back: bool
    given_up: bool

    @classmethod
    def decode(cls, word: int) -> Announcement:
        """Return the announcement that a control word contains."""
        sequence = control_block.sequence_of(word)
        generation = control_block.generation_of(word)
        return cls(sequence, generation, taken_back=bool(word & FLAG), given_up=bool(word & GIVEN_UP))

    @property
    def outstanding(self) -> bool:
        """Whether there is a message that its sender has neither taken back nor given up."""
        return self.sequence > 0 and not self.taken_back and not self.given_up


class Details(NamedTuple):
    """What the receiver of an announced message needs in order to merge it.

    Attributes:
        shares: mass of the message.
        step: step of the sender when it sent the message.
        location: the SLOT word, with the number of the slot and the format of the weights.
    """

    shares: int
    step: int
    location: int


class MailboxReader:
    """Reads the lanes of one member. In every method, `rank` is the rank at the other end of the lane.

    Args:
        words: control words of the member.
        mailboxes: numbering of the lanes in this job.
    """

    __slots__ = ("_mailboxes", "_words")

    def __init__(self, words: ControlBlock, mailboxes: MailboxLayout) -> None:
        self._words = words
        self._mailboxes = mailboxes

    def announced(self) -> list[tuple[int, int]]:
        """Return the rank and the block of each lane in which the member has ever sent a message."""
        return self._nonzero(control_block.announcement(0), control_block.ANNOUNCEMENT_SIZE)

    def acknowledged(self) -> list[tuple[int, int]]:
        """Return the rank and the block of each lane in which the member has ever received a message."""
        return self._nonzero(
            control_block.acknowledgement(self._mailboxes.total, 0), control_block.ACKNOWLEDGEMENT_SIZE
        )

    def _nonzero(self, first: int, stride: int) -> list[tuple[int, int]]:
        words, indices = self._words, range(first, first + stride * self._mailboxes.total, stride)
        return [divmod(indices.index(index), self._mailboxes.blocks) for index in indices if words[index]]

    def announcement(self, rank: int, block: int) -> Announcement:
        """Return the member's newest announcement to a rank."""
        return Announcement.decode(self._words[control_block.announcement(self._mailboxes.of(rank, block))])

    def details(self, rank: int, block: int, sequence: int) -> Details:
        """Return the details of an announced message. They stay valid until the message is acknowledged."""
        first = control_block.details(self._mailboxes.of(rank, block), sequence)
        shares = self._words[first + control_block.MASS]
        step = self._words[first + control_block.AT_STEP]
        location = self._words[first + control_block.SLOT]
        return Details(shares, step, location)

    def transfer_s(self, rank: int, block: int) -> float:
        """Return the time in which the announced message has crossed the network. It is 0 within a host."""
        return (
            self._words[control_block.announcement(self._mailboxes.of(rank, block)) + control_block.TRANSFER_NS] / 1e9
        )

    def has_acknowledged(self, sender: WorkerId, block: int, sequence: int) -> bool:
        """Return whether the member has acknowledged a message, or a later one in the same lane."""
        mailbox = self._mailboxes.of(sender.rank, block)
        word = self._words[control_block.acknowledgement(self._mailboxes.total, mailbox)]
        return word & ~FLAG >= control_block.pack(sequence, sender.generation)

    def sent_shares(self, rank: int, block: int, sequence: int) -> int:
        """Return the shares of all messages to a rank, up to and including the announced one."""
        return self._words[control_block.details(self._mailboxes.of(rank, block), sequence) + control_block.SENT]

    def received_shares(self, rank: int, block: int) -> int:
        """Return the shares of all messages from a rank that the member has acknowledged."""
        index = control_block.acknowledgement(self._mailboxes.total, self._mailboxes.of(rank, block))
        word = self._words[index]
        if not word:
            return 0
        turn = 1 if word & FLAG else 0
        return self._words[index + control_block.RECEIVED + turn]

    def given_up_shares(self, rank: int, block: int) -> int:
        """Return the shares of all messages to a rank that the member has given up."""
        return self._words[control_block.announcement(self._mailboxes.of(rank, block)) + control_block.GIVEN_UP_MASS]


class MailboxWriter:
    """Writes the lanes of this member.

    The last store of each method makes the change visible. A process may die before that store without any harm.

    Args:
        words: control words of this member.
        mailboxes: numbering of the lanes in this job.
    """

    def __init__(self, words: ControlBlock, mailboxes: MailboxLayout) -> None:
        self._words = words
        self._mailboxes = mailboxes
        self._fence = load_fence()

    def announce(self, receiver: WorkerId, block: int, sequence: int, details: Details, sent_shares: int) -> None:
        """Announce a message. `sent_shares` is the running total of the lane, including this message."""
        mailbox = self._mailboxes.of(receiver.rank, block)
        first = control_block.details(mailbox, sequence)
        self._words[first + control_block.SLOT] = details.location
        self._words[first + control_block.MASS] = details.shares
        self._words[first + control_block.AT_STEP] = details.step
        self._words[first + control_block.SENT] = sent_shares & MASK
        self._fence()
        self._words[control_block.announcement(mailbox)] = control_block.pack(sequence, receiver.generation)

    def acknowledge(self, sender: WorkerId, block: int, sequence: int, received_shares: int, receipts: int) -> None:
        """Acknowledge a message.

        Args:
            received_shares: running total of the lane, including this message.
            receipts: number of acknowledgements in the lane, including this one. It decides which of the two totals is
                written, because the last acknowledgement still selects the other one.
        """
        index = control_block.acknowledgement(self._mailboxes.total, self._mailboxes.of(sender.rank, block))
        turn = receipts % 2
        self._words[index + control_block.RECEIVED + turn] = received_shares & MASK
        self._fence()
        self._words[index] = control_block.pack(sequence, sender.generation) | (FLAG if turn else 0)

    def take_back(self, receiver: WorkerId, block: int, sequence: int) -> None:
        """Mark an announced message as merged by this member."""
        index = control_block.announcement(self._mailboxes.of(receiver.rank, block))
        self._words[index] = control_block.pack(sequence, receiver.generation) | FLAG

    def give_up(self, receiver: WorkerId, block: int, sequence: int, shares: int) -> None:
        """Mark an announced message as lost."""
        index = control_block.announcement(self._mailboxes.of(receiver.rank, block))
        total = index + control_block.GIVEN_UP_MASS
        self._words[total] = (self._words[total] + shares) & MASK
        self._fence()
        self._words[index] = control_block.pack(sequence, receiver.generation) | GIVEN_UP


def sent_messages(words: ControlBlock, capacity: int, blocks: int) -> int:
    """Return how many messages a member has sent: the sum of the sequence numbers of its lanes."""
    reader = MailboxReader(words, MailboxLayout(capacity, blocks))
    return sum(reader.announcement(rank, block).sequence for rank in range(capacity) for block in range(blocks))
