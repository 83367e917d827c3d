"""Downloads weights from remote workers with one-sided reads."""

import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import median
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ON_GPU, SLOT_INDEX_MASK, ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import MailboxReader, MailboxWriter
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.published_weights import BlockMetadata, latest_sequence
from gosgd.gossip.communication.transports.remote.nixl import HOST_DEVICE_INDEX, Agent, page_aligned_tensor
from gosgd.gossip.communication.transports.remote.remote_member import RemotePeer
from gosgd.gossip.communication.transports.remote.snapshot_budget import MAX_PROBE_BYTES, SnapshotBudget
from gosgd.gossip.communication.transports.remote.state_updates import find_offer
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

_THROUGHPUT_WINDOW = 7
_SNAPSHOT = -1
"""Stands for a snapshot among the blocks in `RemotePeer.downloading`, so that it takes turns with the messages."""


class Download(NamedTuple):
    """A request for a tensor that remote workers offer; see `MultiHost.fetch`."""

    name: str
    tensor: Tensor
    source: WorkerId | None
    span: slice
    has_arrived: threading.Event

    def pointer_at(self, remote: RemotePeer) -> int:
        """Return the tensor's address in a peer's memory, or 0 if there is nothing to read from that peer."""
        if self.has_arrived.is_set() or self.source not in (None, remote.member) or remote.address is None:
            return 0
        return find_offer(remote.address.offers, self.name)

    def complete(self) -> None:
        self.has_arrived.set()


class WeightFetcher:
    """Downloads messages, published snapshots, initial weights and the final model in the network thread.

    A message becomes visible to this worker once its weights have arrived in a receive buffer. While all buffers hold
    unread messages, additional messages wait at their senders.

    Args:
        buffers: receive buffers for one message each, already registered with `agent`.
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
        self._writer = MailboxWriter(words, mailboxes)
        self._spec = spec
        self._buffers = buffers
        self._buffer_owners: list[tuple[RemotePeer, int] | None] = [None] * len(buffers)
        self._snapshots: dict[int, tuple[RemotePeer, Tensor, Tensor]] = {}
        self._registered_tensors: list[Tensor] = []  # kept alive, because a read cannot be cancelled
        self._source_peer: RemotePeer | None = None
        self._throughputs: deque[float] = deque(maxlen=_THROUGHPUT_WINDOW)
        self.throughput: float | None = None  # median bytes per second of recent messages
        self._probe_buffer: Tensor | None = None
        self._probed_peer: RemotePeer | None = None
        self.fetches_snapshots = False
        self.snapshot_budget = SnapshotBudget(time.monotonic())
        self.pending_request: Download | None = None

    def fetch(self, remote: RemotePeer) -> bool:
        """Start the pending downloads from a reachable peer. Returns whether a read is in progress.

        Raises:
            LinkError: the connection has failed.
        """
        address = remote.address
        earlier_bytes = remote.connection.received_bytes
        if remote.connection.poll_idle():
            remote.downloading.clear()  # repeats the downloads that a failed connection has interrupted
        self.words[control_block.TRANSFERRED_BYTES] += remote.connection.received_bytes - earlier_bytes
        for block in [block for block in remote.announcements if block not in remote.downloading]:
            if address is not None and self._may_add_download(remote):
                self._fetch_message(remote, block, address.slots, address.device)
        if _SNAPSHOT not in remote.downloading and address is not None:
            request = self.pending_request
            if request is not None and (pointer := request.pointer_at(remote)):
                source = self._source_peer  # several peers may offer the same weights, so read from only one
                if source is None or source.ended or not (source.reachable and source.connection.is_reading):
                    self._source_peer = remote
                    self._fetch_offer(remote, pointer, request)
            elif self.fetches_snapshots and address.published and remote.has_newer_snapshot:
                if probe_bytes := self.snapshot_budget.probe_bytes:
                    self._probe_link(remote, address.published, probe_bytes)
                elif self._wants_snapshot(remote):
                    self._fetch_snapshot(remote, address.published, address.words)
        return remote.connection.is_reading

    def _may_add_download(self, remote: RemotePeer) -> bool:
        """Pipeline a peer's messages into at most half of the buffers, which it would keep if it stopped responding."""
        if not remote.connection.is_reading:
            return True
        owners = filter(None, self._buffer_owners)
        downloads = sum(block in owner.downloading and owner.connection.is_reading for owner, block in owners)
        return downloads < len(self._buffers) // 2

    def _fetch_message(self, remote: RemotePeer, block: int, slot_pointers: Mapping[int, int], device: int) -> None:
        """Start downloading a message, unless its address is unknown or no receive buffer is free."""
        announcement, mailbox = remote.announcements[block], self.mailboxes.of(self.me.rank, block)
        sequence = control_block.unpack_sequence(announcement[control_block.announcement_index(mailbox)])
        slot_word_index = control_block.details_index(mailbox, sequence) + control_block.SLOT
        slot_word = announcement[slot_word_index]
        # The address of a newly allocated send buffer may not have arrived yet.
        address = slot_pointers.get(slot_word & (SLOT_INDEX_MASK | ON_GPU), 0)
        buffer_index = self._buffer_for((remote, block)) if address else None
        if buffer_index is None:
            return

        def on_complete(start_time: float, bytes_ahead: int = 0, is_eager: bool = False) -> None:
            now = time.monotonic()
            self._writer.report_transfer_end(remote.member.rank, block, remote.clock.transfer_end(now, is_eager))
            self.snapshot_budget.record_message(vector.nbytes, start_time, now)
            elapsed_s = (now - start_time) * vector.nbytes / (bytes_ahead + vector.nbytes)
            announcement[control_block.announcement_index(mailbox) + control_block.TRANSFER_NS] = round(elapsed_s * 1e9)
            self._throughputs.append(vector.nbytes / elapsed_s)
            self.throughput = median(self._throughputs)
            announcement[slot_word_index] = buffer_index | slot_word & ~SLOT_INDEX_MASK
            for index in sorted(announcement, reverse=True):
                remote.words[index] = announcement[index]
            del remote.announcements[block]
            remote.downloading.discard(block)

        vector = self._spec.decode(self._buffers[buffer_index], slot_word)
        eager = remote.eager_weights.pop(block, None)
        if eager is not None and eager.sequence == sequence and vector.is_cpu:
            vector.view(torch.uint8).numpy().data[:] = eager.data
            self.words[control_block.TRANSFERRED_BYTES] += vector.nbytes
            departure = MailboxReader(announcement, self.mailboxes).departure(self.me.rank, block)
            on_complete(departure + remote.clock.offset_s, is_eager=True)
            return
        on_read = partial(on_complete, time.monotonic(), remote.connection.pending_bytes)
        source_device = device if slot_word & ON_GPU else HOST_DEVICE_INDEX
        remote.connection.read(vector, address, vector.nbytes, on_read, source_device, is_exclusive=True)
        remote.downloading.add(block)

    def _buffer_for(self, message: tuple[RemotePeer, int]) -> int | None:
        if message in self._buffer_owners:
            return self._buffer_owners.index(message)
        free_indices = (
            index for index, owner in enumerate(self._buffer_owners) if owner is None or self._is_buffer_free(*owner)
        )
        index = next(free_indices, None)
        if index is not None:
            self._buffer_owners[index] = message
        return index

    def _is_buffer_free(self, owner: RemotePeer, block: int) -> bool:
        """Return whether a receive buffer can be reused, because its message was merged or its download failed."""
        if block in owner.announcements:
            return not owner.connection.name
        sequence = MailboxReader(owner.words, self.mailboxes).announcement(self.me.rank, block).sequence
        return owner.discarded or MailboxReader(self.words, self.mailboxes).has_acknowledged(
            owner.member, block, sequence
        )

    def has_registered(self, vector: Tensor) -> bool:
        return any(vector is registered for registered in self._registered_tensors)

    def register(self, tensor: Tensor) -> None:
        """Register a tensor with NIXL unless it is registered, because pages must not be pinned twice."""
        if not self.has_registered(tensor):
            self.agent.register(tensor)
            self._registered_tensors.append(tensor)

    def _fetch_offer(self, remote: RemotePeer, pointer: int, request: Download) -> None:
        self.register(request.tensor)
        part = request.tensor[request.span]
        pointer += request.span.start * part.itemsize
        remote.connection.read(part, pointer, part.nbytes, request.complete, HOST_DEVICE_INDEX)

    def _wants_snapshot(self, remote: RemotePeer) -> bool:
        step = self.snapshot_budget.step
        if self.snapshot_budget.is_exceeded:
            return False
        if step is None:
            return True
        # Workers also take snapshots at checkpoints, which only their own host needs.
        return remote.status.published_at < step and (remote.published_step >= step or remote.status.finished)

    def _probe_link(self, remote: RemotePeer, snapshots_ptr: int, nbytes: int) -> None:
        """Measure the bandwidth by reading the first bytes of one peer's snapshot."""
        peer = self._probed_peer
        if peer is not None and peer.reachable and not peer.ended and _SNAPSHOT in peer.downloading:
            return
        if self._probe_buffer is None:
            model_bytes = self._spec.dimension * self._spec.dtype.itemsize
            self._probe_buffer = page_aligned_tensor(min(MAX_PROBE_BYTES, model_bytes), dtype=torch.uint8)
        self.register(self._probe_buffer)
        self._probed_peer = remote
        remote.downloading.add(_SNAPSHOT)
        probe, start_time = self._probe_buffer[:nbytes], time.monotonic()

        def on_complete() -> None:
            remote.downloading.discard(_SNAPSHOT)
            self.snapshot_budget.record_probe(probe.nbytes, time.monotonic() - start_time)

        remote.connection.read(probe, snapshots_ptr, probe.nbytes, on_complete, HOST_DEVICE_INDEX)

    def _fetch_snapshot(self, remote: RemotePeer, snapshots_ptr: int, header_ptr: int) -> None:
        """Download one block of a peer's weight snapshot, then the peer's write counter to detect a torn read.

        The blocks take turns until all of them belong to the peer's latest snapshot.
        """
        num_blocks = self._spec.blocks
        if remote.published % num_blocks:  # the peer is still writing
            return
        snapshots, header = self._snapshot_buffers(remote)
        ring_size, local_sequence = len(snapshots), remote.words[control_block.PUBLISH_COUNT] + 1
        block_index = (local_sequence - 1) % num_blocks
        remote_sequence = latest_sequence(remote.published, block_index, num_blocks)
        block = snapshots[local_sequence % ring_size]
        remote.words[control_block.PUBLISH_STARTED] = local_sequence
        start_time_ns = time.time_ns()
        remote.downloading.add(_SNAPSHOT)

        def read_header() -> None:
            remote.connection.read(header, header_ptr, header.nbytes, on_complete, HOST_DEVICE_INDEX)

        def on_complete() -> None:
            remote.downloading.discard(_SNAPSHOT)
            header_values = header.tolist()
            if header_values[control_block.PUBLISH_STARTED] < remote_sequence + ring_size:
                metadata = BlockMetadata.read(header_values, remote_sequence % ring_size)
                metadata._replace(time_ns=start_time_ns).write(remote.words, local_sequence % ring_size)
                remote.words[control_block.PUBLISH_COUNT] = local_sequence
                remote.fetched_numbers[block_index] = metadata.number
                if list(remote.fetched_numbers.values()) == [metadata.number] * num_blocks:
                    remote.words[control_block.PUBLISHED_STEP] = metadata.job_step
                    remote.fetched_sequence = metadata.number * num_blocks
            else:
                remote.published = max(remote.published, header_values[control_block.PUBLISH_COUNT])

        remote.connection.read(
            block,
            snapshots_ptr + remote_sequence % ring_size * block.nbytes,
            block.nbytes,
            read_header,
            HOST_DEVICE_INDEX,
        )

    def _snapshot_buffers(self, remote: RemotePeer) -> tuple[Tensor, Tensor]:
        """Return download buffers for a peer's weights and status. A restarted peer reuses its old buffers if idle."""
        owner, snapshots, header = self._snapshots.get(remote.member.rank) or (None, *self._allocate_snapshots())
        if owner is not None and owner is not remote:
            if owner.connection.is_reading:
                snapshots, header = self._allocate_snapshots()
            else:
                owner.words[control_block.PUBLISH_STARTED] = (
                    control_block.UINT64_MASK
                )  # makes concurrent readers of the old process's weights see them as overwritten
                owner.words[control_block.PUBLISH_COUNT] = 0
                owner.snapshots = None
        self._snapshots[remote.member.rank] = remote, snapshots, header
        remote.snapshots = snapshots
        return snapshots, header

    def _allocate_snapshots(self) -> tuple[Tensor, Tensor]:
        snapshots = page_aligned_tensor(self._spec.blocks + 1, self._spec.block_size, dtype=self._spec.dtype)
        header = page_aligned_tensor(control_block.HEADER_SIZE, dtype=torch.int64)
        self.agent.register(snapshots, header)
        return snapshots, header
