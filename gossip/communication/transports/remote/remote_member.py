"""Local replica of a remote worker's state, built from its status updates."""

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
from gosgd.gossip.communication.transports.remote.state_updates import StateUpdate, WorkerAddress

_SNAPSHOT_WORDS = {
    control_block.PUBLISHING,
    control_block.PUBLISHED,
    control_block.PUBLISHED_AT,
    *range(control_block.PUBLICATION, control_block.HEADER_SIZE),
}
"""Header fields that describe published weights. They are replicated only after the weights have been downloaded."""


class RemoteControlBlock(dict[int, int]):
    """Sparse replica of a remote control block. Words that have not been received read as 0."""

    def __missing__(self, index: int) -> int:
        return 0


@dataclass(eq=False)
class RemotePeer:
    """State of a remote peer. The network thread updates it, and the training thread reads it.

    Attributes:
        address: None if the peer exited before its address arrived.
        words: the replica of the peer's control block that is visible to the training thread.
        reachable: whether messages have recently arrived over the current connection.
        heard_at: time of the peer's last message.
        ended: whether the peer has definitely exited.
        acknowledgements_known: whether the peer's final acknowledgements have arrived.
        complete: whether the peer's complete final control block has arrived.
        discarded: whether the peer's messages are no longer needed.
        forgotten: whether the training thread has stopped referring to the peer.
        steps_at_discovery: the peer's step count in the job history shortly after discovery.
        announcements: announcements of messages that have not been downloaded yet, by weight block.
        published: number of weight blocks that the peer has published.
        fetched: sequence number of the last published block that was downloaded.
        snapshots: local buffer for the peer's published weights.
        serial: sequence number of the latest update from the peer, or 0 before the first update.
        confirmed: sequence number of our latest update that the peer has confirmed.
        answer: whether the peer needs an update immediately.
        updated_at: time of our last update to the peer.
        last_sent: values of the urgent fields in our last update to the peer.
        unread: whether the peer may still have to read a message from this worker.
        note, note_version: the peer's latest membership message and its version.
        note_sent: version of our last membership message to the peer.
    """

    member: WorkerId
    connection: Connection
    address: WorkerAddress | None = None
    words: RemoteControlBlock = field(default_factory=RemoteControlBlock)
    reachable: bool = False
    heard_at: float = field(default_factory=time.monotonic)
    ended: bool = False
    acknowledgements_known: bool = False
    complete: bool = False
    discarded: bool = False
    forgotten: bool = False
    steps_at_discovery: int | None = None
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
    note_version: int = 0
    note_sent: int = 0

    @property
    def status(self) -> WorkerStatus:
        return WorkerStatus(self.words)

    def apply(self, update: StateUpdate, me: WorkerId, mailboxes: MailboxLayout) -> bool:
        """Apply a status update to the replica. Returns False if the update is stale.

        The training thread reads concurrently, so words are written in descending index order. Data is then written
        before the word that points to it, and a worker is never seen as GONE without its final acknowledgements.
        """
        if update.serial <= self.serial and self.complete >= update.complete:
            return False
        self.serial = update.serial
        self.confirmed = max(self.confirmed, update.confirmed)
        first = control_block.announcement_index(mailboxes.of(me.rank, 0))
        inbox_indices = range(first, first + mailboxes.blocks * control_block.ANNOUNCEMENT_SIZE)
        for index in sorted(update.words, reverse=True):
            if index == control_block.STATE:
                self.acknowledgements_known |= update.ended or update.words[index] == State.GONE
            if index not in inbox_indices and index not in _SNAPSHOT_WORDS:
                self.words[index] = update.words[index]
        for block in range(mailboxes.blocks):
            indices = inbox_indices[block * control_block.ANNOUNCEMENT_SIZE :][: control_block.ANNOUNCEMENT_SIZE]
            word = update.words.get(indices[0], 0)  # missing if the peer's model has fewer blocks (rejected later)
            announcement = Announcement.decode(word)
            addressed = announcement.sequence > 0 and announcement.generation == me.generation
            if addressed and not announcement.taken_back:
                if word != self.words[indices[0]]:
                    self.announcements[block] = {index: update.words[index] for index in indices}
            elif addressed and block in self.announcements:  # applied when the pending download completes
                self.announcements[block][indices[0]] = word
            elif addressed or update.complete:
                # The mass audit also needs reclaimed messages, and messages to this rank's previous processes.
                self.words.update({index: update.words.get(index, 0) for index in reversed(indices)})
        self.published = max(self.published, update.words[control_block.PUBLISHED])
        self.complete = self.complete or update.complete
        self.ended = self.ended or update.ended
        return True

    def may_read(self, local_id: WorkerId, words: ControlBlock, mailboxes: MailboxLayout) -> bool:
        """Return whether the peer may be downloading one of our messages, which requires frequent NIXL polling."""
        local_reader = MailboxReader(words, mailboxes)
        peer_reader = MailboxReader(self.words, mailboxes)
        for block in range(mailboxes.blocks):
            announcement = local_reader.announcement(self.member.rank, block)
            if announcement.outstanding and not peer_reader.has_acknowledged(local_id, block, announcement.sequence):
                return True
        return False
