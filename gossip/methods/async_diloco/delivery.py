"""Reliable broadcast of outer updates (packets), so that every worker applies each packet exactly once.

A worker sends its packets to all peers, and acknowledges how many packets it has applied from each sender. Packets are
applied strictly in sequence per sender, so duplicates are ignored. A packet is buffered until all peers acknowledge it,
so any worker can relay it if the sender fails or is unreachable. A worker that joins, or misses a packet that is no
longer buffered, fetches a peer's global weights and sequence numbers. Each block of the weights is tracked separately.

The protocol never blocks and keeps only process-local state, so a killed worker loses only its undelivered packets.
"""

import logging
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from torch import Event

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.channels import Bytes, Channel, Channels, seconds_per_byte
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.methods.async_diloco import records
from gosgd.gossip.methods.async_diloco.packet_log import PacketLog
from gosgd.gossip.methods.async_diloco.records import (
    BaseBlock,
    BlockReport,
    BlockRequest,
    Packet,
    PacketCounts,
    PacketOrigin,
    Record,
)

_log = logging.getLogger("gosgd")
_PACKETS_PER_WORKER_PER_REPORT, _MIN_PACKETS_PER_REPORT = 2, 8
"""Acknowledgements normally ride along with outgoing updates to save bandwidth. They are sent separately once two
updates per worker (at least eight) are unacknowledged, so that peers can free their buffered copies."""
_BOOTSTRAP_TIMEOUT_S = 30.0
"""How long to wait for a peer to send the global weights. Doubled after each timeout, in case steps are just slow."""
_LOWER_RANK_YIELD_RATIO, _HIGHER_RANK_KEEP_RATIO = 1.6, 1.8
"""After a network partition, two peers compare how many updates each applied that the other lacks. The lower rank
adopts its peer's weights if the peer has over 1.6 times as many; the higher rank adopts unless it has over 1.8 times as
many. The overlap allows for stale counts: both adopting is recoverable, but neither would leave two separate models."""


class BaseReplica(Protocol):
    """The operations that `Delivery` needs to read and update a worker's copy of the global weights."""

    def add(self, block: int, packet: Bytes) -> None:
        """Apply a compressed update to one block of the global weights."""

    def copy(self, block: int) -> tuple[Bytes, Event | None]:
        """Start copying a weight block to host memory. Return the buffer and, on a GPU, the copy's completion event."""

    def load(self, block: int, data: Bytes) -> None:
        """Overwrite one block of the global weights with bytes received from another worker."""


class DeliveryLimits(NamedTuple):
    """Buffer sizes and limits of the broadcast protocol, derived from the model size."""

    blocks: int  # number of slices of the weights that are sent separately
    slot_bytes: int  # size of one message buffer
    timed_bytes: int  # minimum size of a transfer that is timed to estimate the bandwidth
    log_bytes: int  # per weight block, the memory limit for updates kept for retransmission
    requests: int  # number of weight blocks that a joining worker requests at a time


@dataclass(slots=True)
class _PeerBlockState:
    """Tracks the updates and acknowledgements exchanged with one peer for one block of the weights.

    Attributes:
        sent: per original sender, the last sequence number sent to the peer. Reset when the peer replaces its weights.
        served_version: identifies the peer's last answered request for the weights, so that it is not answered twice.
        total_applied: number of updates that this worker had applied when it last sent acknowledgements.
        due: whether to send acknowledgements at the next opportunity, instead of batching them.
    """

    received_report: BlockReport | None = None
    sent_report: BlockReport | None = None
    sent: dict[PacketOrigin, int] = field(default_factory=dict)
    served_version: int = -1
    total_applied: int = 0
    due: bool = False

    def has(self, origin: PacketOrigin) -> int:
        """Return how many of the updates created by `origin` this peer already has or is about to receive."""
        return max(self.sent.get(origin, 0), 0 if self.received_report is None else self.received_report.added(origin))


@dataclass(slots=True)
class _PeerDeliveryState:
    """Tracks the data still to be sent to one peer, and whether that peer is responsive.

    Attributes:
        changed: indices of the weight blocks that may have updates or acknowledgements to send.
        last_fragment: at shutdown, the number of message fragments that the peer must read to have all local updates.
        stalled_at_activity: the peer's traffic counter when it was suspected of hanging; None once the counter moves.
    """

    block_states: list[_PeerBlockState]
    changed: set[int]
    reachable: bool = False
    last_fragment: int | None = None
    stalled_at_activity: int | None = None

    def reports(self) -> Iterator[BlockReport]:
        return (
            block_state.received_report for block_state in self.block_states if block_state.received_report is not None
        )

    def has_all_blocks(self) -> bool:
        return all(
            block_state.received_report is not None and block_state.received_report.complete
            for block_state in self.block_states
        )

    def can_bootstrap(self) -> bool:
        return self.reachable and self.stalled_at_activity is None and self.has_all_blocks()


class Delivery:
    """Broadcasts this worker's compressed updates (packets), and applies each peer's updates exactly once.

    Attributes:
        logs: for each block of the weights, the applied sequence numbers and the updates kept for retransmission.
        had_global_weights: whether this worker has ever held a full copy of the global weights.
        closed: whether this worker has stopped creating updates.
        bootstrap_peer: the peer from which the global weights were requested.
        packets_sent: updates sent, once per receiver. Only the first weight block is counted, to measure whole models.
        packets_received: peers' updates applied, also counting only the first weight block.
        bases_received: number of times that this worker has downloaded the global weights.
    """

    def __init__(
        self, transport: Transport, base: BaseReplica, limits: DeliveryLimits, channels: type[Channels] = Channels
    ) -> None:
        self._worker_id = transport.me
        self._base = base
        self._limits = limits
        self.channels = channels(transport, limits.slot_bytes, self._receive, limits.timed_bytes)
        self.logs = [PacketLog(limits.log_bytes) for _ in range(limits.blocks)]
        self._peer_states: dict[WorkerId, _PeerDeliveryState] = {}
        self._blocks_to_trim: set[int] = set()
        self._peers_ahead: set[WorkerId] = set()  # peers that no longer buffer updates that this worker has missed
        self._bootstrap_timeout_s = _BOOTSTRAP_TIMEOUT_S
        self._bootstrap_progress = 0, 0.0  # for the weight download's timeout: (traffic counter, time of last change)
        self.complete = False  # True while all blocks of the global weights are present
        self.had_global_weights = False
        self.closed = False
        self.bootstrap_peer: WorkerId | None = None
        self.packets_sent = 0
        self.packets_received = 0
        self.bases_received = 0

    # ---- called by `AsyncDiLoCo`

    def begin(self, checksum: int) -> None:
        """Use the local global weights instead of fetching a peer's. `checksum` lets peers detect a mismatch."""
        for log in self.logs:
            log.begin(checksum)
        self._mark_all_blocks_present()

    def send(self, block: int, packet: Bytes) -> None:
        """Apply one of this worker's compressed updates locally, and queue it for broadcast."""
        assert self.complete and not self.closed
        origin = self._local_origin(block)
        self._apply_packet(Packet(block, origin, self.logs[block].stream(origin).added + 1, packet))
        self._mark_dirty(block, report=True)

    def record_direct_update(self, block: int) -> None:
        self.logs[block].record_direct_update(self._local_origin(block))

    def close(self) -> None:
        """Tell the peers that this worker will create no more weight updates."""
        self.closed = True
        self._mark_all_dirty()

    def exchange(self, now: float) -> None:
        """Apply the received weight updates, and send each peer the updates or full weights that it is missing."""
        self.channels.poll()
        self._update_peer_states()
        if self._peers_ahead:
            self._resync_if_behind(now)
        if not self.complete:
            self._update_bootstrap_peer(now)
        while self._blocks_to_trim:
            self._trim_log(self._blocks_to_trim.pop())
        for peer in self.channels.peers:
            peer_state = self._peer_states[peer.member]
            if peer_state.reachable:
                self.channels.flush(peer)
                if peer_state.changed and not peer.unsent:  # backpressure: queue nothing for a peer that is not reading
                    for block in sorted(peer_state.changed):
                        self._serve_requests(peer, peer_state.block_states[block], block)
                    peer_state.changed.clear()
                    self.channels.flush(peer)

    def overhead_bytes(self) -> int:
        """Return the header and acknowledgement bytes per full-model update, which matter for small models."""
        return sum(records.overhead_bytes(len(log.streams)) for log in self.logs)

    def has_delivered(self, peer: Channel) -> bool:
        """After `close`, return whether a peer has read all of this worker's weight updates."""
        peer_state = self._peer_states.get(peer.member)
        if peer_state is None:
            return False
        all_sent = (
            not peer.unsent
            and not peer_state.changed
            and all(block_state.received_report for block_state in peer_state.block_states)
        )
        if all_sent and peer_state.last_fragment is None:  # shutdown need not wait for later acknowledgements
            peer_state.last_fragment = peer.fragments_sent
        return peer_state.last_fragment is not None and peer.has_read(peer_state.last_fragment)

    def agrees_with(self, peer: Channel) -> bool:
        """Return whether a peer has stopped sending, and it and this worker have acknowledged the same updates."""
        peer_state = self._peer_states.get(peer.member)
        if (
            peer_state is None
            or peer_state.changed
            or not (peer.all_acknowledged and self.complete and peer_state.has_all_blocks())
        ):
            return False
        return all(report.closed and self._count_unshared_packets(report) == (0, 0) for report in peer_state.reports())

    # ---- receiving

    def _receive(self, peer: Channel, data: bytearray) -> None:
        record = records.decode(data)
        if isinstance(record, Packet):
            if self._apply_packet(record) and record.block == 0:
                self.packets_received += 1
        elif isinstance(record, BlockReport):
            self._handle_report(peer.member, record)
        else:
            self._handle_base_block(record)

    def _apply_packet(self, packet: Packet) -> bool:
        is_next = self.logs[packet.block].append(packet.origin, packet.number, packet.data)
        if is_next:
            self._base.add(packet.block, packet.data)
            self._mark_dirty(packet.block)
        return is_next

    def _handle_report(self, peer_id: WorkerId, report: BlockReport) -> None:
        block_state = self._peer_state(peer_id).block_states[report.block]
        is_new_version = block_state.received_report is None or block_state.received_report.edition != report.edition
        if is_new_version:
            block_state.sent = {}
        block_state.received_report = report
        log = self.logs[report.block]
        for origin in report.counts:
            log.stream(origin)  # start tracking unknown senders, so that their updates get requested
        if self._needs_evicted_packet(report):
            self._peers_ahead.add(peer_id)
        # A peer that has reloaded the global weights stops resending its earlier updates. Ask other peers for them.
        self._mark_dirty(report.block, report=is_new_version)

    def _handle_base_block(self, record: BaseBlock) -> None:
        log = self.logs[record.block]
        if log.has_block or record.edition != log.edition:
            return  # ignore a late reply to an earlier request for the weights
        self._base.load(record.block, record.data)
        for packet in log.adopt(record.streams):
            self._base.add(record.block, packet)
        if all(log.has_block for log in self.logs):
            self._mark_all_blocks_present()
            self._bootstrap_timeout_s = _BOOTSTRAP_TIMEOUT_S
            self.bases_received += 1
        self._peers_ahead |= self._peer_states.keys()
        self._mark_all_dirty()

    def _mark_all_blocks_present(self) -> None:
        self.complete = self.had_global_weights = True
        self.bootstrap_peer = None
        self._mark_all_dirty()

    # ---- peers

    def _peer_state(self, peer_id: WorkerId) -> _PeerDeliveryState:
        if peer_id not in self._peer_states:
            self._peer_states[peer_id] = _PeerDeliveryState(
                [_PeerBlockState() for _ in self.logs], set(range(len(self.logs)))
            )
        return self._peer_states[peer_id]

    def _update_peer_states(self) -> None:
        peers = self.channels.peers
        peers_changed = False
        for peer in peers:
            peer_state = self._peer_state(peer.member)
            reachable = peer.valid and self.channels.transport.reachable(peer.member)
            peers_changed |= reachable != peer_state.reachable
            peer_state.reachable = reachable
            if peer_state.stalled_at_activity is not None and peer_state.stalled_at_activity != _activity_count(peer):
                peer_state.stalled_at_activity = None
        if len(self._peer_states) > len(peers):
            self._peer_states = {peer.member: self._peer_states[peer.member] for peer in peers}
            peers_changed = True
        if peers_changed:
            self._mark_all_dirty()

    def _mark_dirty(self, block: int, report: bool = False) -> None:
        self._blocks_to_trim.add(block)
        for peer_state in self._peer_states.values():
            peer_state.changed.add(block)
            peer_state.block_states[block].due |= report

    def _mark_all_dirty(self) -> None:
        for block in range(len(self.logs)):
            self._mark_dirty(block, report=True)

    def _local_origin(self, block: int) -> PacketOrigin:
        return PacketOrigin(*self._worker_id, self.logs[block].edition)

    # ---- sending

    def _serve_requests(self, peer: Channel, block_state: _PeerBlockState, block: int) -> None:
        """Send a peer the updates or full weights that it requested for one weight block, then acknowledgements."""
        log, peer_report = self.logs[block], block_state.received_report
        if peer_report is not None and peer_report.need == BlockRequest.PACKETS and log.has_block:
            relayed_origins = [origin for origin, count in peer_report.counts.items() if count.relay]
            for origin in (self._local_origin(block), *relayed_origins):
                for sequence, packet in log.stream(origin).after(block_state.has(origin)):
                    _send_record(peer, Packet(block, origin, sequence, packet))
                    block_state.sent[origin] = sequence
                    self.packets_sent += block == 0
        elif (
            peer_report is not None
            and peer_report.need == BlockRequest.BASE
            and self.complete
            and block_state.served_version != peer_report.edition
        ):
            block_state.served_version = peer_report.edition
            data, ready_event = self._base.copy(block)
            streams = {origin: (stream.added, [*stream.buffered_packets]) for origin, stream in log.streams.items()}
            _send_record(peer, BaseBlock(block, peer_report.edition, streams, data), ready_event)
        if self._report_is_due(block_state, block):
            report = self._build_report(block, peer.member)
            if report != block_state.sent_report:
                _send_record(peer, report)
            block_state.sent_report, block_state.total_applied, block_state.due = report, log.total_applied, False

    def _report_is_due(self, block_state: _PeerBlockState, block: int) -> bool:
        """Return whether to send acknowledgements now. During training, most wait for the next outgoing update."""
        if block_state.sent_report is None or block_state.due or self.closed or not self.complete:
            return True
        log = self.logs[block]
        if any(
            not self._is_direct_origin(origin, block)
            for origin in log.streams.keys() - block_state.sent_report.counts.keys()
        ):
            return True  # a newly seen sender is not directly reachable, so ask this peer to relay its updates
        return log.total_applied - block_state.total_applied >= max(
            _MIN_PACKETS_PER_REPORT, _PACKETS_PER_WORKER_PER_REPORT * (len(self._peer_states) + 1)
        )

    def _build_report(self, block: int, receiver: WorkerId) -> BlockReport:
        log = self.logs[block]
        counts = {}
        if log.has_block:
            request = BlockRequest.PACKETS
            for origin, stream in log.streams.items():
                counts[origin] = PacketCounts(stream.added, stream.dropped, not self._is_direct_origin(origin, block))
        elif sum(not earlier.has_block for earlier in self.logs[:block]) >= self._limits.requests:
            request = BlockRequest.NOTHING  # request this block later, so peers need not buffer its updates yet
        else:
            request = BlockRequest.BASE if receiver == self.bootstrap_peer else BlockRequest.KEEP
        return BlockReport(block, log.edition, request, self.complete, self.closed, counts)

    def _is_direct_origin(self, origin: PacketOrigin, block: int) -> bool:
        """Return whether a sender's updates reach this worker directly, rather than relayed by another peer."""
        peer_state = self._peer_states.get(origin.member)
        if peer_state is None:
            return origin == self._local_origin(block)
        peer_report = peer_state.block_states[block].received_report
        return peer_state.reachable and (peer_report is None or peer_report.edition <= origin.edition)

    # ---- freeing buffered updates that all peers have acknowledged

    def _trim_log(self, block: int) -> None:
        log = self.logs[block]
        if not log.has_block:
            return
        reports = []
        for peer in self.channels.peers:
            block_state = self._peer_states[peer.member].block_states[block]
            peer_report = block_state.received_report
            if peer_report is not None and peer_report.need == BlockRequest.PACKETS:
                # A peer that missed an already freed update must download the full weights, so keep no updates for it.
                if not self._peer_needs_evicted_packet(block_state, block):
                    reports.append(peer_report)
                continue
            may_still_report = peer.valid and not self.channels.transport.long_unreachable(peer.member)
            if may_still_report and (peer_report is None or peer_report.need != BlockRequest.NOTHING):
                log.trim(lambda _: 0)  # this peer has acknowledged nothing yet, so it may need any buffered update
                return
        log.trim(lambda origin: min((report.added(origin) for report in reports), default=math.inf))

    # ---- fetching the global weights

    def _needs_evicted_packet(self, report: BlockReport) -> bool:
        log = self.logs[report.block]
        return log.has_block and any(
            count.dropped > log.stream(origin).added for origin, count in report.counts.items()
        )

    def _peer_needs_evicted_packet(self, block_state: _PeerBlockState, block: int) -> bool:
        return any(stream.dropped > block_state.has(origin) for origin, stream in self.logs[block].streams.items())

    def _count_unshared_packets(self, report: BlockReport) -> tuple[int, int]:
        """Return (updates applied here but not by the peer, updates applied by the peer but not here)."""
        log = self.logs[report.block]
        count_diffs = [log.stream(origin).added - report.added(origin) for origin in {*log.streams, *report.counts}]
        return sum(diff for diff in count_diffs if diff > 0), -sum(diff for diff in count_diffs if diff < 0)

    def _resync_if_behind(self, now: float) -> None:
        known_peers = self._peers_ahead & self._peer_states.keys()
        self._peers_ahead = {
            peer_id
            for peer_id in known_peers
            if any(map(self._needs_evicted_packet, self._peer_states[peer_id].reports()))
        }
        for peer_id in sorted(self._peers_ahead):
            peer_state = self._peer_states[peer_id]
            if peer_state.can_bootstrap() and self._should_adopt_from(peer_id, peer_state):
                self.complete = False
                for log in self.logs:
                    log.has_block = False
                self._request_base(peer_id, now)
                return

    def _should_adopt_from(self, peer_id: WorkerId, peer_state: _PeerDeliveryState) -> bool:
        """Return whether to copy the global weights of a peer that no longer buffers updates that this worker missed.

        After a network partition, each side may have missed the other's updates. The side that applied clearly more
        updates then keeps its weights; otherwise the lower rank does.
        """
        blocks = [block for block, log in enumerate(self.logs) if log.has_block]
        if not any(self._peer_needs_evicted_packet(peer_state.block_states[block], block) for block in blocks):
            return True
        differences = [
            self._count_unshared_packets(report) for report in peer_state.reports() if report.block in blocks
        ]
        local_only, peer_only = map(sum, zip(*differences, strict=True))
        return (
            peer_only > _LOWER_RANK_YIELD_RATIO * local_only
            if self._worker_id < peer_id
            else local_only <= _HIGHER_RANK_KEEP_RATIO * peer_only
        )

    def _update_bootstrap_peer(self, now: float) -> None:
        """Choose a peer to download the global weights from. On timeout, try another or keep the old weights."""
        candidates = {
            peer.member: peer for peer in self.channels.peers if self._peer_states[peer.member].can_bootstrap()
        }
        if self.bootstrap_peer is not None and self.bootstrap_peer in candidates:
            bootstrap_peer = candidates.pop(self.bootstrap_peer)
            activity = _activity_count(bootstrap_peer)
            if activity != self._bootstrap_progress[0]:
                self._bootstrap_progress = activity, now
            fragment_transfer_s = self._limits.slot_bytes * seconds_per_byte([bootstrap_peer])
            if now - self._bootstrap_progress[1] < self._bootstrap_timeout_s + fragment_transfer_s:
                return
            self._peer_states[bootstrap_peer.member].stalled_at_activity = activity
            self._bootstrap_timeout_s *= 2
            if not candidates and self.had_global_weights:
                self._keep_local_base()
                return
        if candidates:
            same_host = self.channels.transport.same_host
            self._request_base(
                min(candidates, key=lambda peer_id: (not same_host(self._worker_id, peer_id), peer_id)), now
            )
        elif self.had_global_weights and now - self._bootstrap_progress[1] >= self._bootstrap_timeout_s:
            self._keep_local_base()

    def _keep_local_base(self) -> None:
        """Give up downloading the global weights, and keep the outdated local values for the parts not received."""
        _log.warning(
            "worker %d: no peer has sent the global weights; keeping the local copy until one does",
            self._worker_id.rank,
        )
        for log in self.logs:
            log.has_block = True
        self._mark_all_blocks_present()

    def _request_base(self, bootstrap_peer: WorkerId, now: float) -> None:
        self.bootstrap_peer = bootstrap_peer
        self._bootstrap_progress = 0, now
        for peer in self.channels.peers:  # another peer becomes a fallback source only after it shows new traffic
            self._peer_states[peer.member].stalled_at_activity = (
                None if peer.member == bootstrap_peer else _activity_count(peer)
            )
        for log in self.logs:
            if not log.has_block:
                log.edition += 1
        self._mark_all_dirty()


def _activity_count(peer: Channel) -> int:
    """Return a counter that grows whenever the peer sends or reads data, for detecting a hung peer."""
    return peer.fragments_received + peer.fragments_sent - len(peer.unread)


def _send_record(peer: Channel, record: Record, ready_event: Event | None = None) -> None:
    peer.send(records.encode(record), ready_event)
