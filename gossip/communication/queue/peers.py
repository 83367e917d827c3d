"""Tracks which of a worker's peers have joined, are reachable, or have exited."""

import logging
import math
import time
from dataclasses import dataclass, field

from gosgd.gossip.communication.membership.control_block import ControlBlock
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
    """A worker's view of one peer."""

    member: WorkerId
    words: ControlBlock  # the peer's shared state
    status: WorkerStatus
    mailboxes: MailboxReader
    seen: list[int]  # last message notification handled for each block of the model, to detect new messages
    valid: bool = field(default=True, kw_only=True)  # False if the peer has another model or sent a bad message

    def state(self) -> int:
        return self.status.state


class Peers[PeerType: KnownPeer]:
    """Maintains the list of peers. Subclasses implement the messaging."""

    def __init__(self, transport: Transport, peer_type: type[PeerType]) -> None:
        self.transport = transport
        self.status = transport.status
        self.peers: list[PeerType] = []
        self.peer_statuses: list[WorkerStatus] = []
        self.joining = JoinPolicy()  # decides which peer sends weights to a joining worker
        self._checked_at = -math.inf  # monotonic time of the last check for dead peers
        self._peer_type = peer_type
        self._mailboxes = transport.mailbox_layout
        self._known_generations = [0] * transport.capacity

    def newcomers(self) -> list[PeerType]:
        """Return the workers that joined since the last call, including dead workers, which may have sent messages.

        Remove the dead peers before passing the result to `admit`. Messages to a restarted rank use the same
        shared-memory fields as those to its old process.

        Raises:
            UserError: a peer has a different model, and this worker has not started training yet.
        """
        generation_counts = [*self.transport.generations()]
        if generation_counts == self._known_generations:
            return []
        new_peers = []
        for rank, count in enumerate(generation_counts):
            known_generations = self._known_generations[rank]
            if rank != self.transport.me.rank and count > known_generations:
                worker_ids = self.transport.members_of(rank, count)
                *replaced_peers, latest_peer = [
                    self._create_peer(worker_id)
                    for worker_id in worker_ids
                    if worker_id.generation >= known_generations
                ]
                if replaced_peers:
                    self._set_peers(self.peers + replaced_peers)
                new_peers.append(latest_peer)
        self._known_generations = generation_counts
        return new_peers

    def admit(self, newcomers: list[PeerType]) -> None:
        self._set_peers(self.peers + newcomers)

    def _set_peers(self, peers: list[PeerType]) -> None:
        self.peers = peers
        self.peer_statuses = [peer.status for peer in peers]

    def _create_peer(self, worker_id: WorkerId) -> PeerType:
        control_block = self.transport.open(worker_id)
        seen_words = [0] * self.transport.blocks
        peer = self._peer_type(
            worker_id,
            control_block,
            WorkerStatus(control_block),
            MailboxReader(control_block, self._mailboxes),
            seen_words,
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
        """Return the reachable peers, except those ignored for having a different model or sending a bad message."""
        if self.transport.reaches_all:
            return [peer for peer in self.peers if peer.valid]
        is_reachable = self.transport.reachable
        return [peer for peer in self.peers if peer.valid and is_reachable(peer.member)]

    def reachable_statuses(self) -> list[WorkerStatus]:
        if self.transport.reaches_all:
            return [peer.status for peer in self.peers if peer.valid]
        return [peer.status for peer in self.reachable()]

    def expected(self) -> list[PeerType]:
        """Return the peers worth waiting for: all except those that have been unreachable for a long time."""
        if self.transport.reaches_all:
            return [*self.peers]
        return [peer for peer in self.peers if not self.transport.long_unreachable(peer.member)]

    def is_check_due(self) -> bool:
        """Return whether it is time to remove exited peers. If so, check that this worker still belongs to the job."""
        # Simulated workers take turns, so steps are far apart in real time. A longer interval avoids a check per step.
        interval_scale = max(1.0, len(self.peers) / 4) if self.transport.clock.simulated else 1.0
        now = time.monotonic()
        if now - self._checked_at <= _LIVENESS_CHECK_INTERVAL_S * interval_scale:
            return False
        self._checked_at = now
        self.joining.check_membership()
        return True

    def check_soon(self) -> None:
        """Make the next `is_check_due` return True."""
        self._checked_at = -math.inf

    def _gone(self, peer: PeerType) -> bool:
        was_replaced = self._known_generations[peer.member.rank] > peer.member.generation + 1
        return was_replaced or (self.transport.reachable(peer.member) and self._ended(peer.member))

    def _ended(self, worker_id: WorkerId) -> bool:
        return self.transport.status_of(worker_id).gone or self.transport.dead(worker_id)
