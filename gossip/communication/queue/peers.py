"""Tracks which of a worker's peers have joined, are reachable, or have exited."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from gosgd.gossip.communication.membership.control_block import ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import MailboxReader
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.join_policy import JoinPolicy
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_LIVENESS_CHECK_INTERVAL_S = 0.1
"""Interval between checks for dead peers. Each check costs one system call per peer."""


@dataclass(slots=True, eq=False)
class KnownPeer:
    """A worker's view of one peer.

    Attributes:
        words: the peer's control block.
        seen: the last processed announcement in each mailbox.
        valid: False if the peer has a different model or sent an invalid announcement. Invalid peers are ignored.
    """

    member: WorkerId
    words: ControlBlock
    status: WorkerStatus
    mailboxes: MailboxReader
    seen: list[int]
    valid: bool = field(default=True, kw_only=True)

    def state(self) -> int:
        return self.status.state


PeerType = TypeVar("PeerType", bound=KnownPeer)


class Peers(ABC, Generic[PeerType]):
    """Maintains the list of peers. Subclasses implement the messaging.

    Attributes:
        joining: policy that decides which peer sends weights to a joining worker.
        checked_at: `time.monotonic()` of the last check for dead peers.
    """

    def __init__(self, transport: Transport, peer_type: type[PeerType]) -> None:
        self.transport = transport
        self.status = transport.status
        self.peers: list[PeerType] = []
        self.peer_statuses: list[WorkerStatus] = []
        self.joining = JoinPolicy()
        self.checked_at = 0.0
        self._peer_type = peer_type
        self._mailboxes = MailboxLayout(transport.capacity, transport.blocks)
        self._known_generations = [0] * transport.capacity

    def discover(self) -> None:
        """Add the workers that joined since the last call, including dead workers, which may have sent messages.

        A new process for a rank implies that its predecessor is dead. The predecessor is removed before anything is
        sent to the new process, because both use the same mailbox.

        Raises:
            UserError: a peer has a different model, and this worker is not active yet.
        """
        counts = [*self.transport.generations()]
        if counts == self._known_generations:
            return
        newest = []
        for rank, count in enumerate(counts):
            known_generations = self._known_generations[rank]
            if rank != self.transport.me.rank and count > known_generations:
                worker_ids = self.transport.members_of(rank, count)
                *outdated, last = [
                    self._peer(worker_id) for worker_id in worker_ids if worker_id.generation >= known_generations
                ]
                if outdated:
                    self._set_peers(self.peers + outdated)
                newest.append(last)
        self._known_generations = counts
        self.remove_dead()
        self._set_peers(self.peers + newest)

    def _set_peers(self, peers: list[PeerType]) -> None:
        self.peers = peers
        self.peer_statuses = [peer.status for peer in peers]

    def _peer(self, worker_id: WorkerId) -> PeerType:
        control_block = self.transport.open(worker_id)
        seen = [0] * self.transport.blocks
        peer = self._peer_type(
            worker_id, control_block, WorkerStatus(control_block), MailboxReader(control_block, self._mailboxes), seen
        )
        try:
            self.transport.check(worker_id)
        except UserError as error:
            if self.status.state < State.ACTIVE:
                raise
            peer.valid = False  # a model mismatch should stop the new worker, not the running job
            _log.warning("worker %d: ignored: %s", worker_id.rank, error)
        self.transport.map_slots(worker_id)
        return peer

    def reachable(self) -> list[PeerType]:
        """Return the peers that are reachable and valid."""
        if self.transport.reaches_all:
            return [peer for peer in self.peers if peer.valid]
        reachable = self.transport.reachable
        return [peer for peer in self.peers if peer.valid and reachable(peer.member)]

    def reachable_statuses(self) -> list[WorkerStatus]:
        if self.transport.reaches_all:
            return [peer.status for peer in self.peers if peer.valid]
        return [peer.status for peer in self.reachable()]

    def expected(self) -> list[PeerType]:
        """Return the peers that a leaving worker waits for, which excludes long-unreachable peers."""
        if self.transport.reaches_all:
            return [*self.peers]
        return [peer for peer in self.peers if not self.transport.long_unreachable(peer.member)]

    def check_members(self, now: float) -> None:
        """Periodically check that this worker still belongs to the job, and remove exited peers."""
        # Simulated workers take turns, so the wall-clock time between a worker's steps grows with their number.
        slowdown = max(1.0, len(self.peers) / 4) if self.transport.clock.simulated else 1.0
        if now - self.checked_at > _LIVENESS_CHECK_INTERVAL_S * slowdown:
            self.checked_at = now
            self.joining.check_membership()
            self.remove_dead()

    @abstractmethod
    def remove_dead(self) -> list[WorkerId]:
        """Remove and return the peers that have left or have definitely died."""

    def _gone(self, peer: PeerType) -> bool:
        replaced = self._known_generations[peer.member.rank] > peer.member.generation + 1
        return replaced or (self.transport.reachable(peer.member) and self._ended(peer.member))

    def _ended(self, worker_id: WorkerId) -> bool:
        return self.transport.status_of(worker_id).gone or self.transport.dead(worker_id)
