"""Reads weight vectors from the memory of other hosts' members."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import median

import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ON_GPU, SLOT_INDEX, ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import MailboxReader
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.published_weights import newest
from gosgd.gossip.communication.transports.remote.nixl import IN_HOST, Agent, whole_pages
from gosgd.gossip.communication.transports.remote.remote_member import RemoteMember
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

_REMEMBERED_READS = 7


class WeightFetcher:
    """Reads announced messages, published snapshots, initial weights and the final model.

    A message becomes visible to this member when its weights have arrived in one of the buffers. While all buffers hold
    unread messages, further ones stay with their senders. Only the network thread calls the methods.

    Args:
        agent: registers further memory.
        buffers: registered memory for one message each.

    Attributes:
        throughput: bytes per second of one read, as the median over the last messages; None before the first.
        watching: whether published weights are wanted.
        wanted: destination of the founders' initial weights, and a function to call when they have arrived.
        wants_final: whether `wanted` is for the final model instead.
    """

    def __init__(
        self,
        me: WorkerId,
        agent: Agent,
        words: ControlBlock,
        mailboxes: MailboxLayout,
        spec: VectorSpec,
        buffers: Sequence[Tensor],
    ) -> None:
        self.me = me
        self.agent = agent
        self.words = words
        self.mailboxes = mailboxes
        self._spec = spec
        self._buffers = buffers
        self._users: list[tuple[RemoteMember, int] | None] = [None] * len(buffers)
        self._snapshots: dict[int, tuple[RemoteMember, Tensor, Tensor]] = {}
        self._registered: Tensor | None = None
        self._source: RemoteMember | None = None
        self._throughputs: deque[float] = deque(maxlen=_REMEMBERED_READS)
        self.throughput: float | None = None
        self.watching = False
        self.wants_final = False
        self.wanted: tuple[Tensor, Callable[[], None]] | None = None

    def fetch(self, remote: RemoteMember) -> bool:
        """Read the next vector that a reachable member has for this one; returns whether a read is under way.

        Raises:
            LinkError: the connection has failed.
        """
        address = remote.address
        if remote.connection.idle() and address is not None:
            for block in [*remote.announcements]:
                if self._fetch_message(remote, block, address.slots, address.device):
                    return True
            wanted = self.wanted
            offered = address.final if self.wants_final else address.initial
            if wanted is not None and offered:
                source = self._source  # every worker of its host offers the same weights
                if source is None or source.ended or not (source.reachable and source.connection.reading):
                    self._source = remote
                    self._fetch_whole(remote, offered, *wanted)
            elif self.watching and address.published and remote.published > remote.fetched:
                self._fetch_snapshot(remote, address.published, address.words)
        return remote.connection.reading

    def _fetch_message(self, remote: RemoteMember, block: int, slots: Mapping[int, int], device: int) -> bool:
        """Begin to read a message; returns False if its slot has no address, or while no buffer is free."""
        words, mailbox = remote.announcements[block], self.mailboxes.of(self.me.rank, block)
        sequence = control_block.sequence_of(words[control_block.announcement(mailbox)])
        where = control_block.details(mailbox, sequence) + control_block.SLOT
        slot = words[where]
        address = slots.get(slot & (SLOT_INDEX | ON_GPU), 0)  # the address of a new slot follows
        buffer = self._buffer_for((remote, block)) if address else None
        if buffer is None:
            return False

        start_time = time.monotonic()

        def show() -> None:
            seconds = time.monotonic() - start_time
            words[control_block.announcement(mailbox) + control_block.TRANSFER_NS] = round(seconds * 1e9)
            self._throughputs.append(vector.nbytes / seconds)
            self.throughput = median(self._throughputs)
            words[where] = buffer | slot & ~SLOT_INDEX
            for index in sorted(words, reverse=True):
                remote.words[index] = words[index]
            del remote.announcements[block]

        vector = self._spec.decode(self._buffers[buffer], slot)
        remote.connection.read(vector, address, vector.nbytes, show, device if slot & ON_GPU else IN_HOST)
        return True

    def _buffer_for(self, message: tuple[RemoteMember, int]) -> int | None:
        if message in self._users:
            return self._users.index(message)
        free = (index for index, user in enumerate(self._users) if user is None or self._released(*user))
        index = next(free, None)
        if index is not None:
            self._users[index] = message
        return index

    def _released(self, user: RemoteMember, block: int) -> bool:
        """Return whether the message in a buffer has been merged, or cannot arrive after a failed connection."""
        if block in user.announcements:
            return not user.connection.name
        sequence = MailboxReader(user.words, self.mailboxes).announcement(self.me.rank, block).sequence
        return user.discarded or MailboxReader(self.words, self.mailboxes).has_acknowledged(
            user.member, block, sequence
        )

    def has_registered(self, vector: Tensor) -> bool:
        """Return whether whole weights have been read into this memory."""
        return vector is self._registered

    def _fetch_whole(self, remote: RemoteMember, address: int, vector: Tensor, arrived: Callable[[], None]) -> None:
        if vector is not self._registered:
            self.agent.register(vector)
            self._registered = vector

        def finish() -> None:
            if self.wanted is not None:  # another host may have been faster
                self.wanted = None
                arrived()

        remote.connection.read(vector, address, vector.nbytes, finish, IN_HOST)

    def _fetch_snapshot(self, remote: RemoteMember, published: int, words: int) -> None:
        """Read the next published block, then the header, which shows whether the block was overwritten meanwhile."""
        snapshots, header = self._snapshot_buffers(remote)
        places, here = len(snapshots), remote.words[control_block.PUBLISHED] + 1
        there = newest(remote.published, (here - 1) % (places - 1), places - 1)
        block = snapshots[here % places]
        remote.words[control_block.PUBLISHING] = here

        def check() -> None:
            remote.connection.read(header, words, header.nbytes, show, IN_HOST)

        def show() -> None:
            found = header.tolist()
            if found[control_block.PUBLISHING] < there + places:
                for word in (control_block.PUBLICATION, control_block.PUBLICATION + 1):
                    remote.words[word + 2 * (here % places)] = found[word + 2 * (there % places)]
                remote.words[control_block.PUBLISHED], remote.fetched = here, there
                if here % (places - 1) == 0:  # the last block
                    remote.words[control_block.PUBLISHED_AT] = found[control_block.PUBLISHED_AT]
            else:
                remote.published = max(remote.published, found[control_block.PUBLISHED])

        remote.connection.read(block, published + there % places * block.nbytes, block.nbytes, check, IN_HOST)

    def _snapshot_buffers(self, remote: RemoteMember) -> tuple[Tensor, Tensor]:
        """Memory for a member's published weights and its header; reuses that of its predecessor on the rank."""
        user, snapshots, header = self._snapshots.get(remote.member.rank) or (None, *self._allocate_snapshots())
        if user is not None and user is not remote:
            if user.connection.reading:
                snapshots, header = self._allocate_snapshots()
            else:
                user.words[control_block.PUBLISHING] = control_block.MASK  # a reader of the old snapshots notices
                user.words[control_block.PUBLISHED] = 0
                user.snapshots = None
        self._snapshots[remote.member.rank] = remote, snapshots, header
        remote.snapshots = snapshots
        return snapshots, header

    def _allocate_snapshots(self) -> tuple[Tensor, Tensor]:
        snapshots = whole_pages(self._spec.blocks + 1, self._spec.block_size, dtype=self._spec.dtype)
        header = whole_pages(control_block.HEADER, dtype=torch.int64)
        self.agent.register(snapshots, header)
        return snapshots, header
