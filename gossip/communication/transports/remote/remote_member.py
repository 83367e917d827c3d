"""Local replica of a remote worker's state, built from its status updates."""

import math
import time
from dataclasses import dataclass, field

from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import Announcement, MailboxReader
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.remote.connection import Connection
from gosgd.gossip.communication.transports.remote.state_updates import EagerWeights, StateUpdate, WorkerAddress

_SNAPSHOT_WORDS = {
    control_block.PUBLISH_STARTED,
    control_block.PUBLISH_COUNT,
    control_block.PUBLISHED_STEP,
    *range(control_block.SNAPSHOT_METADATA, control_block.HEADER_SIZE),
}
"""Status fields that describe a peer's weight snapshot. They are copied only after the snapshot has been downloaded."""
_MAX_DRIFT = 1e-4
"""Bound on the relative speed difference of two hosts' clocks."""


class PeerClock:
    """Estimates the clock offset and the latency from the fastest updates, which did not wait in a queue.

    Attributes:
        offset_s: the local arrival time of such an update minus its timestamp; infinite before the first update.
        round_trip_s: 0 until updates have passed in both directions.
    """

    def __init__(self) -> None:
        self.offset_s = math.inf
        self.round_trip_s = 0.0
        self._observed_at = 0.0

    def observe(self, sent_at: float, peer_offset_s: float, now: float) -> None:
        """Process an update's timestamp, and the `offset_s` that the peer has measured in the other direction."""
        self.offset_s = min(now - sent_at, self.offset_s + _MAX_DRIFT * (now - self._observed_at))
        self._observed_at = now
        if peer_offset_s < math.inf:
            self.round_trip_s = self.offset_s + peer_offset_s

    def lead(self) -> float | None:
        """Return how far the peer's clock is ahead, or None before its first update."""
        return self.round_trip_s / 2 - self.offset_s if self.offset_s < math.inf else None

    def transfer_end(self, now: float, is_eager: bool = False) -> float:
        """Return when, on the peer's clock, a download that completes `now` would have ended without latency.

        A download pays the latency three times: for the announcement, the read request and the data. An eager
        message pays it once.
        """
        return now - self.offset_s - (0.0 if is_eager else self.round_trip_s)


class RemoteControlBlock(dict[int, int]):
    """Local copy of a remote worker's status array, as {index: value}. Entries not yet received read as 0."""

    def __missing__(self, index: int) -> int:
        return 0


@dataclass(eq=False)
class RemotePeer:
    """State of a remote peer. The network thread updates it, and the training thread reads it."""

    member: WorkerId
    connection: Connection
    address: WorkerAddress | None = None  # None if the peer exited before its address arrived
    words: RemoteControlBlock = field(default_factory=RemoteControlBlock)  # local replica of the peer's state
    clock: PeerClock = field(default_factory=PeerClock, kw_only=True)
    reachable: bool = False  # whether messages have recently arrived over the current connection
    heard_at: float = field(default_factory=time.monotonic)  # time of the peer's last message
    ended: bool = False  # whether the peer has definitely exited
    acknowledgements_known: bool = False  # whether the peer has left and reported which messages it had read
    complete: bool = False  # whether the peer's entire final state has arrived, not only the fields that concern us
    discarded: bool = False  # whether the peer's messages are no longer needed
    forgotten: bool = False  # set by the training thread to let the network thread delete this object
    steps_at_discovery: int | None = None
    announcements: dict[int, dict[int, int]] = field(default_factory=dict)  # messages to download, by weight block
    downloading: set[int] = field(default_factory=set, kw_only=True)  # blocks of the messages that are being read
    eager_weights: dict[int, EagerWeights] = field(default_factory=dict, kw_only=True)  # received, by block
    departed: dict[int, int] = field(default_factory=dict, kw_only=True)  # our last announcement that left, by block
    published: int = 0  # number of blocks that the peer has written to its weight snapshot so far
    published_step: int = field(default=0, kw_only=True)  # global step of that snapshot
    fetched_sequence: int = 0  # value of `published` at the end of the last snapshot that was downloaded whole
    fetched_numbers: dict[int, int] = field(default_factory=dict, kw_only=True)  # snapshot number of each local block
    snapshots: Tensor | None = None  # local buffer for the peer's published weights
    serial: int = 0  # sequence number of the latest update from the peer, or 0 before the first update
    confirmed: int = 0  # sequence number of our latest update that the peer has confirmed
    answer: bool = False  # whether the peer needs a status update immediately
    updated_at: float = 0.0  # time of our last status update to the peer
    last_sent: tuple[int, ...] = ()  # status values last sent to the peer; any change triggers an immediate update
    has_unread: bool = False  # whether the peer may still have to read a message from this worker
    note: str = ""  # the text that the peer last passed to `Transport.post_note`
    note_version: int = 0
    sent_note_version: int = 0  # version of our `post_note` text that was last sent to the peer
    _acknowledged_words: dict[int, int] = field(default_factory=dict)  # announcements that are settled, by block
    _sent_words: dict[int, tuple[int, int]] = field(default_factory=dict)  # value, and the first update that had it
    _received_words: RemoteControlBlock = field(default_factory=RemoteControlBlock)  # unlike `words`, unfiltered

    @property
    def status(self) -> WorkerStatus:
        return WorkerStatus(self.words)

    @property
    def has_newer_snapshot(self) -> bool:
        return self.published > self.fetched_sequence

    def unconfirmed(self, words: dict[int, int], serial: int) -> dict[int, int]:
        """Return the `words` that update `serial` must contain, even if all updates since `confirmed` were lost."""
        sent = self._sent_words
        for index, value in words.items():
            if index not in sent or sent[index][0] != value:
                sent[index] = value, serial
        return {index: value for index, value in words.items() if sent[index][1] > self.confirmed}

    def apply(self, update: StateUpdate, me: WorkerId, mailboxes: MailboxLayout) -> bool:
        """Apply a status update to the replica. Returns False if the update is stale.

        The training thread reads concurrently. Writing in descending index order ensures that it sees a message's
        metadata before the ready flag, and a peer's last acknowledgements before that peer's exit.
        """
        if update.serial <= self.serial and self.complete >= update.complete:
            return False
        self.serial = update.serial
        self.confirmed = max(self.confirmed, update.confirmed)
        received = self._received_words
        received.update(update.words)
        inbox_start = control_block.announcement_index(mailboxes.of(me.rank, 0))
        inbox_indices = range(inbox_start, inbox_start + mailboxes.blocks * control_block.ANNOUNCEMENT_SIZE)
        for index in sorted(update.words, reverse=True):
            if index == control_block.STATE:
                self.acknowledgements_known |= update.ended or update.words[index] == State.GONE
            if index not in inbox_indices and index not in _SNAPSHOT_WORDS:
                self.words[index] = update.words[index]
        for block, start in enumerate(inbox_indices[:: control_block.ANNOUNCEMENT_SIZE]):
            word = update.words.get(start, 0)  # missing if it is not new
            if not word and not update.complete:
                continue
            indices = range(start, start + control_block.ANNOUNCEMENT_SIZE)
            announcement = Announcement.decode(word)
            is_for_us = announcement.sequence > 0 and announcement.generation == me.generation
            if is_for_us and not announcement.is_reclaimed:
                if word != self.words[indices[0]]:
                    self.announcements[block] = {index: received[index] for index in indices}
            elif is_for_us and block in self.announcements:  # the sender took back a message that we are fetching
                self.announcements[block][indices[0]] = word
            elif is_for_us or update.complete:
                # Keep the metadata of messages that we do not download, to check push-sum weight conservation.
                self.words.update({index: received[index] for index in reversed(indices)})
        self.published = max(self.published, received[control_block.PUBLISH_COUNT])
        self.published_step = received[control_block.PUBLISHED_STEP]
        self.complete = self.complete or update.complete
        self.ended = self.ended or update.ended
        return True

    def unread_blocks(self, local_id: WorkerId, words: ControlBlock, mailboxes: MailboxLayout) -> list[int]:
        """Return the blocks whose latest message to the peer, in the local `words`, it has not acknowledged."""
        peer_reader = MailboxReader(self.words, mailboxes)
        first_index = control_block.announcement_index(mailboxes.of(self.member.rank, 0))
        blocks = []
        for block in range(mailboxes.blocks):
            word = words[first_index + block * control_block.ANNOUNCEMENT_SIZE]
            if word == self._acknowledged_words.get(block, 0):
                continue
            is_for_peer = control_block.unpack_generation(word) == self.member.generation
            if is_for_peer and not peer_reader.has_acknowledged(local_id, block, control_block.unpack_sequence(word)):
                blocks.append(block)
            else:
                self._acknowledged_words[block] = word
        return blocks
