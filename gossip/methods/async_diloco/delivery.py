"""Protocol by which every worker adds every packet exactly once, and gets the base if it joins or has fallen behind.

A member sends its packets to all others, and *reports* how many it has added of each origin. A packet is added only if
it is the next one of its origin, so none is added twice. It is kept until all have reported it, so that any member can
pass it on if its origin has died or is out of reach. A member that lacks a packet which another has dropped takes that
member's base, with the numbers of the packets in it. Each block goes through all this by itself.

Nothing here waits, and a member's state is in its own process alone: a kill loses only what nobody else has received.
"""

from __future__ import annotations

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
from gosgd.gossip.methods.async_diloco.records import BaseBlock, BlockReport, Count, Need, Packet, PacketOrigin, Record

_log = logging.getLogger("gosgd")
_REPORT_ROUNDS, _FEWEST_ADDITIONS = 2, 8
"""After two additions for each member, and at least eight, a report is due even without a packet of this member, so
that others can drop theirs. The period has no room on the link for more reports than one with each packet."""
_PATIENCE_S = 30.0
"""Time after which a sponsor that does nothing is given up. It doubles each time, because steps may be that slow."""
_LOWER_YIELDS, _HIGHER_STAYS = 1.6, 1.8
"""Ratios of packets that decide which of two members gives up its base. Their counts are a little out of date, so the
ranges overlap: if both yield, one begins again, but if neither did, they would train apart for good."""


class Base(Protocol):
    """The base of a member, as the protocol changes it."""

    def add(self, block: int, packet: Bytes) -> None:
        """Add a packet."""

    def copy(self, block: int) -> tuple[Bytes, Event | None]:
        """Return a copy of a block, and the event after which it is complete."""

    def load(self, block: int, data: Bytes) -> None:
        """Replace a block by another member's copy."""


class Sizes(NamedTuple):
    """Sizes that follow from those of the weights.

    Attributes:
        blocks: number of blocks.
        slot_bytes, timed_bytes: see `Channels`.
        log_bytes: size of the packets of one block that are kept at most.
        requests: number of blocks of the base that a member asks for at once.
    """

    blocks: int
    slot_bytes: int
    timed_bytes: int
    log_bytes: int
    requests: int


@dataclass(slots=True)
class _View:
    """What a member knows of one block at one peer.

    Attributes:
        theirs, ours: the last report in each direction.
        sent: number of the last packet of each origin that was sent to the peer's present edition.
        served: the edition of the peer that has got the block of the base.
        additions: `PacketLog.additions` at the time of `ours`.
        due: whether this member has made a packet since then, or may want something else from the peer.
    """

    theirs: BlockReport | None = None
    ours: BlockReport | None = None
    sent: dict[PacketOrigin, int] = field(default_factory=dict)
    served: int = -1
    additions: int = 0
    due: bool = False

    def has(self, origin: PacketOrigin) -> int:
        """Return the number of packets of an origin that the peer has, or that are on their way to it."""
        return max(self.sent.get(origin, 0), 0 if self.theirs is None else self.theirs.added(origin))


@dataclass(slots=True)
class _Partner:
    """What a member knows of one peer.

    Attributes:
        changed: the blocks for which there may be something to send.
        last_fragment: number of fragments after which the peer has all packets of this member, once it is closed.
        silent_at: its `_activity` while it may be frozen, and None as soon as that has changed.
    """

    views: list[_View]
    changed: set[int]
    reachable: bool = False
    last_fragment: int | None = None
    silent_at: int | None = None

    def reports(self) -> Iterator[BlockReport]:
        return (view.theirs for view in self.views if view.theirs is not None)

    def is_complete(self) -> bool:
        return all(view.theirs is not None and view.theirs.complete for view in self.views)

    def can_sponsor(self) -> bool:
        return self.reachable and self.silent_at is None and self.is_complete()


class Delivery:
    """One member's part of the protocol.

    Attributes:
        channels: to the other members.
        logs: of all blocks.
        complete: whether this member has all blocks of the base. Only then may it make packets.
        had_base: whether it has ever been complete.
        closed: whether it makes no more packets.
        bootstrap_peer: the member that it has asked for the base.
        packets_sent: number of packets with the first block that it has sent, once for each receiver.
        packets_received: number of packets of others with the first block that it has added.
        bases_received: number of times that it has got all blocks from others.
    """

    def __init__(self, transport: Transport, base: Base, sizes: Sizes, channels: type[Channels] = Channels) -> None:
        self._worker_id = transport.me
        self._base = base
        self._sizes = sizes
        self.channels = channels(transport, sizes.slot_bytes, self._receive, sizes.timed_bytes)
        self.logs = [PacketLog(sizes.log_bytes) for _ in range(sizes.blocks)]
        self._partners: dict[WorkerId, _Partner] = {}
        self._untrimmed: set[int] = set()
        self._ahead: set[WorkerId] = set()
        self._patience_s = _PATIENCE_S
        self._sponsor_progress = 0, 0.0
        self.complete = False
        self.had_base = False
        self.closed = False
        self.bootstrap_peer: WorkerId | None = None
        self.packets_sent = 0
        self.packets_received = 0
        self.bases_received = 0

    # ---- calls of the method

    def begin(self, checksum: int) -> None:
        """Begin with this member's own base. Members with the same checksum of it have the same."""
        for log in self.logs:
            log.begin(checksum)
        self._become_complete()

    def send(self, block: int, packet: Bytes) -> None:
        """Add a packet of this member, and send it with the next `exchange`."""
        assert self.complete and not self.closed
        origin = self._origin(block)
        self._add(Packet(block, origin, self.logs[block].stream(origin).added + 1, packet))
        self._change(block, report=True)

    def count_without_packet(self, block: int) -> None:
        """Take note that this member, which has no peers, has changed a block of its base directly."""
        self.logs[block].count_without_packet(self._origin(block))

    def close(self) -> None:
        """Tell the others that this member makes no more packets."""
        self.closed = True
        self._change_all()

    def exchange(self, now: float) -> None:
        """Add what has arrived, and send what the peers lack."""
        self.channels.poll()
        self._update_partners()
        if self._ahead:
            self._follow_if_behind(now)
        if not self.complete:
            self._keep_sponsor(now)
        while self._untrimmed:
            self._trim(self._untrimmed.pop())
        for peer in self.channels.peers:
            partner = self._partners[peer.member]
            if partner.reachable:
                self.channels.flush(peer)
                if partner.changed and not peer.unsent:  # so nothing piles up for a peer that does not read
                    for block in sorted(partner.changed):
                        self._serve(peer, partner.views[block], block)
                    partner.changed.clear()
                    self.channels.flush(peer)

    def overhead_bytes(self) -> int:
        """Return the bytes that the protocol adds to one packet of every block. They matter for small models."""
        return sum(records.overhead_bytes(len(log.streams)) for log in self.logs)

    def has_delivered(self, peer: Channel) -> bool:
        """Return whether a peer has read the last packets of this member, which is closed."""
        partner = self._partners.get(peer.member)
        if partner is None:
            return False
        all_sent = not peer.unsent and not partner.changed and all(view.theirs for view in partner.views)
        if all_sent and partner.last_fragment is None:  # reports follow for as long as the peer sends packets
            partner.last_fragment = peer.fragments_sent
        return partner.last_fragment is not None and peer.has_read(partner.last_fragment)

    def agrees_with(self, peer: Channel) -> bool:
        """Return whether a peer makes no more packets, has the same ones as this member, and knows that."""
        partner = self._partners.get(peer.member)
        if partner is None or partner.changed or not (peer.drained and self.complete and partner.is_complete()):
            return False
        return all(report.closed and self._differences(report) == (0, 0) for report in partner.reports())

    # ---- receiving

    def _receive(self, peer: Channel, data: bytearray) -> None:
        record = records.decode(data)
        if isinstance(record, Packet):
            if self._add(record) and record.block == 0:
                self.packets_received += 1
        elif isinstance(record, BlockReport):
            self._take_report(peer.member, record)
        else:
            self._take_base(record)

    def _add(self, packet: Packet) -> bool:
        is_next = self.logs[packet.block].append(packet.origin, packet.number, packet.data)
        if is_next:
            self._base.add(packet.block, packet.data)
            self._change(packet.block)
        return is_next

    def _take_report(self, member: WorkerId, report: BlockReport) -> None:
        view = self._partner(member).views[report.block]
        new_edition = view.theirs is None or view.theirs.edition != report.edition
        if new_edition:
            view.sent = {}
        view.theirs = report
        log = self.logs[report.block]
        for origin in report.counts:
            log.stream(origin)  # this member asks for its packets if it has never heard of it
        if self._lacks_dropped(report):
            self._ahead.add(member)
        self._change(report.block, report=new_edition)  # others must pass on the packets of its earlier editions

    def _take_base(self, record: BaseBlock) -> None:
        log = self.logs[record.block]
        if log.present or record.edition != log.edition:
            return  # of an earlier sponsor
        self._base.load(record.block, record.data)
        for packet in log.adopt(record.streams):
            self._base.add(record.block, packet)
        if all(log.present for log in self.logs):
            self._become_complete()
            self._patience_s = _PATIENCE_S
            self.bases_received += 1
        self._ahead |= self._partners.keys()
        self._change_all()

    def _become_complete(self) -> None:
        self.complete = self.had_base = True
        self.bootstrap_peer = None
        self._change_all()

    # ---- peers

    def _partner(self, member: WorkerId) -> _Partner:
        if member not in self._partners:
            self._partners[member] = _Partner([_View() for _ in self.logs], set(range(len(self.logs))))
        return self._partners[member]

    def _update_partners(self) -> None:
        peers = self.channels.peers
        changed = False
        for peer in peers:
            partner = self._partner(peer.member)
            reachable = peer.valid and self.channels.transport.reachable(peer.member)
            changed |= reachable != partner.reachable
            partner.reachable = reachable
            if partner.silent_at is not None and partner.silent_at != _activity(peer):
                partner.silent_at = None
        if len(self._partners) > len(peers):
            self._partners = {peer.member: self._partners[peer.member] for peer in peers}
            changed = True
        if changed:
            self._change_all()

    def _change(self, block: int, report: bool = False) -> None:
        self._untrimmed.add(block)
        for partner in self._partners.values():
            partner.changed.add(block)
            partner.views[block].due |= report

    def _change_all(self) -> None:
        for block in range(len(self.logs)):
            self._change(block, report=True)

    def _origin(self, block: int) -> PacketOrigin:
        return PacketOrigin(*self._worker_id, self.logs[block].edition)

    # ---- sending

    def _serve(self, peer: Channel, view: _View, block: int) -> None:
        """Send a peer the packets or the base that it wants, and then a report if one is due."""
        log, theirs = self.logs[block], view.theirs
        if theirs is not None and theirs.need == Need.PACKETS and log.present:
            wanted = [origin for origin, count in theirs.counts.items() if count.relay]
            for origin in (self._origin(block), *wanted):
                for number, packet in log.stream(origin).after(view.has(origin)):
                    _send(peer, Packet(block, origin, number, packet))
                    view.sent[origin] = number
                    self.packets_sent += block == 0
        elif theirs is not None and theirs.need == Need.BASE and self.complete and view.served != theirs.edition:
            view.served = theirs.edition
            data, ready = self._base.copy(block)
            streams = {origin: (stream.added, [*stream.kept]) for origin, stream in log.streams.items()}
            _send(peer, BaseBlock(block, theirs.edition, streams, data), ready)
        if self._report_is_due(view, block):
            report = self._report(block, peer.member)
            if report != view.ours:
                _send(peer, report)
            view.ours, view.additions, view.due = report, log.additions, False

    def _report_is_due(self, view: _View, block: int) -> bool:
        """Return whether to report now. While a member trains, most of its reports travel with its packets."""
        if view.ours is None or view.due or self.closed or not self.complete:
            return True
        log = self.logs[block]
        if any(not self._sends_itself(origin, block) for origin in log.streams.keys() - view.ours.counts.keys()):
            return True  # the peer may have to pass on the packets of a new origin
        return log.additions - view.additions >= max(_FEWEST_ADDITIONS, _REPORT_ROUNDS * (len(self._partners) + 1))

    def _report(self, block: int, receiver: WorkerId) -> BlockReport:
        log = self.logs[block]
        counts = {}
        if log.present:
            need = Need.PACKETS
            for origin, stream in log.streams.items():
                counts[origin] = Count(stream.added, stream.dropped, not self._sends_itself(origin, block))
        elif sum(not earlier.present for earlier in self.logs[:block]) >= self._sizes.requests:
            need = Need.NOTHING  # the transfer of a whole base can take longer than others could keep their packets
        else:
            need = Need.BASE if receiver == self.bootstrap_peer else Need.KEEP
        return BlockReport(block, log.edition, need, self.complete, self.closed, counts)

    def _sends_itself(self, origin: PacketOrigin, block: int) -> bool:
        """Return whether this member gets the packets of an origin without the help of others."""
        partner = self._partners.get(origin.member)
        if partner is None:
            return origin == self._origin(block)
        theirs = partner.views[block].theirs
        return partner.reachable and (theirs is None or theirs.edition <= origin.edition)

    # ---- dropping packets

    def _trim(self, block: int) -> None:
        log = self.logs[block]
        if not log.present:
            return
        reports = []
        for peer in self.channels.peers:
            view = self._partners[peer.member].views[block]
            theirs = view.theirs
            if theirs is not None and theirs.need == Need.PACKETS:
                if not self._peer_lacks_dropped(view, block):  # otherwise it needs the base in any case
                    reports.append(theirs)
                continue
            awaited = peer.valid and not self.channels.transport.long_unreachable(peer.member)
            if awaited and (theirs is None or theirs.need != Need.NOTHING):
                log.trim(lambda _: 0)  # it is not known yet which packets this peer will lack
                return
        log.trim(lambda origin: min((report.added(origin) for report in reports), default=math.inf))

    # ---- getting the base

    def _lacks_dropped(self, report: BlockReport) -> bool:
        """Return whether the sender of a report has dropped a packet that this member lacks."""
        log = self.logs[report.block]
        return log.present and any(count.dropped > log.stream(origin).added for origin, count in report.counts.items())

    def _peer_lacks_dropped(self, view: _View, block: int) -> bool:
        return any(stream.dropped > view.has(origin) for origin, stream in self.logs[block].streams.items())

    def _differences(self, report: BlockReport) -> tuple[int, int]:
        """Return the numbers of packets that only this member has added, and that only the sender of a report has."""
        log = self.logs[report.block]
        gaps = [log.stream(origin).added - report.added(origin) for origin in {*log.streams, *report.counts}]
        return sum(gap for gap in gaps if gap > 0), -sum(gap for gap in gaps if gap < 0)

    def _follow_if_behind(self, now: float) -> None:
        known = self._ahead & self._partners.keys()
        self._ahead = {member for member in known if any(map(self._lacks_dropped, self._partners[member].reports()))}
        for member in sorted(self._ahead):
            partner = self._partners[member]
            if partner.can_sponsor() and self._yields_to(member, partner):
                self.complete = False
                for log in self.logs:
                    log.present = False
                self._ask(member, now)
                return

    def _yields_to(self, member: WorkerId, partner: _Partner) -> bool:
        """Return whether to take the base of a peer that is ahead. After a long partition, each is ahead of the other.

        Then the base with clearly more packets of its own remains, and otherwise that of the lower member.
        """
        blocks = [block for block, log in enumerate(self.logs) if log.present]
        if not any(self._peer_lacks_dropped(partner.views[block], block) for block in blocks):
            return True
        differences = [self._differences(report) for report in partner.reports() if report.block in blocks]
        ours, theirs = map(sum, zip(*differences, strict=True))
        return theirs > _LOWER_YIELDS * ours if self._worker_id < member else ours <= _HIGHER_STAYS * theirs

    def _keep_sponsor(self, now: float) -> None:
        """Choose a member that has the base, and replace it if it is lost or silent. Without one, keep the old base."""
        able = {peer.member: peer for peer in self.channels.peers if self._partners[peer.member].can_sponsor()}
        if self.bootstrap_peer is not None and self.bootstrap_peer in able:
            bootstrap_peer = able.pop(self.bootstrap_peer)
            activity = _activity(bootstrap_peer)
            if activity != self._sponsor_progress[0]:
                self._sponsor_progress = activity, now
            fragment_s = self._sizes.slot_bytes * seconds_per_byte([bootstrap_peer])
            if now - self._sponsor_progress[1] < self._patience_s + fragment_s:
                return
            self._partners[bootstrap_peer.member].silent_at = activity
            self._patience_s *= 2
            if not able and self.had_base:
                self._keep_own_base()
                return
        if able:
            same_host = self.channels.transport.same_host
            self._ask(min(able, key=lambda member: (not same_host(self._worker_id, member), member)), now)
        elif self.had_base and now - self._sponsor_progress[1] >= self._patience_s:
            self._keep_own_base()

    def _keep_own_base(self) -> None:
        """Go on with the blocks that have not been replaced. Their logs are still right, so no packet is lost."""
        _log.warning(
            "worker %d: no peer has sent the global weights; keeping the local copy until one does",
            self._worker_id.rank,
        )
        for log in self.logs:
            log.present = True
        self._become_complete()

    def _ask(self, bootstrap_peer: WorkerId, now: float) -> None:
        self.bootstrap_peer = bootstrap_peer
        self._sponsor_progress = 0, now
        for peer in self.channels.peers:  # all get a report, and one that does not read it must not be the next sponsor
            self._partners[peer.member].silent_at = None if peer.member == bootstrap_peer else _activity(peer)
        for log in self.logs:
            if not log.present:
                log.edition += 1
        self._change_all()


def _activity(peer: Channel) -> int:
    """Return the number of fragments that a peer has sent or read."""
    return peer.fragments_received + peer.fragments_sent - len(peer.unread)


def _send(peer: Channel, record: Record, ready: Event | None = None) -> None:
    peer.send(records.encode(record), ready)
