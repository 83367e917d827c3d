"""State of a member on another host, as its updates describe it."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import Announcement, MailboxReader
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.remote.connection import Connection
from gosgd.gossip.communication.transports.remote.state_updates import MemberAddress, StateUpdate

_SNAPSHOT_WORDS = {
    control_block.PUBLISHING,
    control_block.PUBLISHED,
    control_block.PUBLISHED_AT,
    *range(control_block.PUBLICATION, control_block.HEADER),
}
"""Words that describe published weights; they become visible when the weights have been read."""


class RemoteWords(dict[int, int]):
    """Control words that another host has sent; all others read as 0."""

    def __missing__(self, index: int) -> int:
        return 0


@dataclass(eq=False)
class RemoteMember:
    """A member on another host. The network thread writes, the training thread reads.

    Attributes:
        member: its rank and generation.
        connection: to its process.
        address: None if it ended before its address arrived.
        words: its control words, as far as the training thread may see them.
        reachable: whether messages have arrived lately over the present connection.
        heard_at: time of its last message.
        ended: whether its process is proven to have ended.
        acknowledgements_known: whether its last acknowledgements are known.
        complete: whether all its last control words are known.
        discarded: whether its vectors are no longer needed.
        forgotten: whether the training thread no longer refers to it.
        steps_at_first: its steps in the history of the job soon after its address arrived.
        announcements: control words that announce a message which has not been read yet, by block.
        published: number of blocks of weights that it has published.
        fetched: number of those up to the newest that has been read.
        snapshots: where its published weights are read to.
        serial: of the newest update from it; 0 before the first.
        confirmed: serial of the newest update that it has received.
        answer: whether it needs an update now.
        updated_at: time of the last update to it.
        last_sent: important words in the last update to it.
        unread: whether it may not have read all messages of this member.
        note, note_edition: its newest note.
        note_sent: edition of the last note that was sent to it.
    """

    member: WorkerId
    connection: Connection
    address: MemberAddress | None = None
    words: RemoteWords = field(default_factory=RemoteWords)
    reachable: bool = False
    heard_at: float = field(default_factory=time.monotonic)
    ended: bool = False
    acknowledgements_known: bool = False
    complete: bool = False
    discarded: bool = False
    forgotten: bool = False
    steps_at_first: int | None = None
    announcements: dict[int, dict[int, int]] = field(default_factory=dict)
    published: int = 0
    fetched: int = 0
    snapshots: Tensor | None = None
    serial: int = 0
    confirmed: int = 0
    answer: bool = False
    updated_at: float = 0.0
    last_sent: tuple[int, ...] = ()
    unread: bool = False
    note: str = ""
    note_edition: int = 0
    note_sent: int = 0

    @property
    def status(self) -> WorkerStatus:
        """The status of the member, as of its last update."""
        return WorkerStatus(self.words)

    def apply(self, update: StateUpdate, me: WorkerId, mailboxes: MailboxLayout) -> bool:
        """Apply the control words of an update.

        The training thread may read them at any moment. Therefore words are stored in descending order: what a word
        selects comes before the word, and all acknowledgements come before the state, so that a member in state GONE is
        never seen without its last acknowledgements.

        Returns:
            Whether the update was newer than the last one.
        """
        if update.serial <= self.serial and self.complete >= update.complete:
            return False
        self.serial = update.serial
        self.confirmed = max(self.confirmed, update.confirmed)
        first = control_block.announcement(mailboxes.of(me.rank, 0))
        own = range(first, first + mailboxes.blocks * control_block.ANNOUNCEMENT_SIZE)
        for index in sorted(update.words, reverse=True):
            if index == control_block.STATE:
                self.acknowledgements_known |= update.ended or update.words[index] == State.GONE
            if index not in own and index not in _SNAPSHOT_WORDS:
                self.words[index] = update.words[index]
        for block in range(mailboxes.blocks):
            words = own[block * control_block.ANNOUNCEMENT_SIZE :][: control_block.ANNOUNCEMENT_SIZE]
            word = update.words.get(words[0], 0)  # absent if its weights are in fewer blocks; then its model is refused
            announcement = Announcement.decode(word)
            addressed = announcement.sequence > 0 and announcement.generation == me.generation
            if addressed and not announcement.taken_back:
                if word != self.words[words[0]]:
                    self.announcements[block] = {index: update.words[index] for index in words}
            elif addressed and block in self.announcements:  # its read is under way, and will show these words
                self.announcements[block][words[0]] = word
            elif addressed or update.complete:
                # The audit needs the messages that were taken back, and those to earlier members of this rank.
                self.words.update({index: update.words.get(index, 0) for index in reversed(words)})
        self.published = max(self.published, update.words[control_block.PUBLISHED])
        self.complete = self.complete or update.complete
        self.ended = self.ended or update.ended
        return True

    def may_read(self, me: WorkerId, words: ControlBlock, mailboxes: MailboxLayout) -> bool:
        """Return whether it may be reading a message of this member. The read needs frequent calls of the agent."""
        own = MailboxReader(words, mailboxes)
        theirs = MailboxReader(self.words, mailboxes)
        for block in range(mailboxes.blocks):
            announcement = own.announcement(self.member.rank, block)
            if announcement.outstanding and not theirs.has_acknowledged(me, block, announcement.sequence):
                return True
        return False
