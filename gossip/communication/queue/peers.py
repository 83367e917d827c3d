"""The other workers of a job as one worker knows them: who has appeared, who is in reach, and who has ended."""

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
_CHECK_S = 0.1
"""Time between two searches for dead peers, which need a system call for each peer."""


@dataclass(slots=True, eq=False)
class KnownPeer:
    """Another worker of the job.

    Attributes:
        words: its control words.
        status: its state, steps and mass.
        mailboxes: its announcements and acknowledgements.
        seen: the last announcement in every lane that was handled.
        valid: False if it has another model, or after an invalid announcement; then it is neither read nor chosen.
    """

    member: WorkerId
    words: ControlBlock
    status: WorkerStatus
    mailboxes: MailboxReader
    seen: list[int]
    valid: bool = field(default=True, kw_only=True)

    def state(self) -> int:
        """Return the peer's `State`."""
        return self.status.state


PeerType = TypeVar("PeerType", bound=KnownPeer)


class Peers(ABC, Generic[PeerType]):
    """Keeps the list of the other workers. A subclass adds what is sent to them.

    Attributes:
        peers: the other workers, except for removed ones.
        peer_statuses: the status of each of them.
        joining: says from whom a worker gets its first weights.
        checked_at: time of the last search for dead peers, on the monotonic clock.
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
        """Add workers that have appeared since the last call, even dead ones, because they may have sent messages.

        A newer process with a rank proves the death of the older one. The older one is removed before anything is sent
        to the newer, because this worker announces messages to both in the same control word.

        Raises:
            UserError: this worker has no weights yet, and another one runs another model.
        """
        counts = [*self.transport.generations()]
        if counts == self._known_generations:
            return
        newest = []
        for rank, count in enumerate(counts):
            known = self._known_generations[rank]
            if rank != self.transport.me.rank and count > known:
                members = self.transport.members_of(rank, count)
                *outdated, last = [self._peer(member) for member in members if member.generation >= known]
                if outdated:
                    self._set_peers(self.peers + outdated)
                newest.append(last)
        self._known_generations = counts
        self.remove_dead()
        self._set_peers(self.peers + newest)

    def _set_peers(self, peers: list[PeerType]) -> None:
        self.peers = peers
        self.peer_statuses = [peer.status for peer in peers]

    def _peer(self, member: WorkerId) -> PeerType:
        words = self.transport.open(member)
        seen = [0] * self.transport.blocks
        peer = self._peer_type(member, words, WorkerStatus(words), MailboxReader(words, self._mailboxes), seen)
        try:
            self.transport.check(member)
        except UserError as error:
            if self.status.state < State.ACTIVE:
                raise
            peer.valid = False  # the new worker has to end, not those that train already
            _log.warning("worker %d: ignored: %s", member.rank, error)
        self.transport.map_slots(member)
        return peer

    def reachable(self) -> list[PeerType]:
        """Return the reachable peers whose announcements have been valid."""
        if self.transport.reaches_all:
            return [peer for peer in self.peers if peer.valid]
        reachable = self.transport.reachable
        return [peer for peer in self.peers if peer.valid and reachable(peer.member)]

    def reachable_statuses(self) -> list[WorkerStatus]:
        """Return the status of each peer in `reachable`."""
        if self.transport.reaches_all:
            return [peer.status for peer in self.peers if peer.valid]
        return [peer.status for peer in self.reachable()]

    def expected(self) -> list[PeerType]:
        """Return the peers that a leaving worker waits for: all that have not been out of reach for long."""
        if self.transport.reaches_all:
            return [*self.peers]
        return [peer for peer in self.peers if not self.transport.long_unreachable(peer.member)]

    def check_members(self, now: float) -> None:
        """From time to time, check that this worker is still a member of the job, and remove peers that have ended."""
        # Simulated workers take turns, so the wall-clock time between a worker's steps grows with their number.
        slowdown = max(1.0, len(self.peers) / 4) if self.transport.clock.simulated else 1.0
        if now - self.checked_at > _CHECK_S * slowdown:
            self.checked_at = now
            self.joining.check_membership()
            self.remove_dead()

    @abstractmethod
    def remove_dead(self) -> list[WorkerId]:
        """Remove the peers that have left or are proven dead, and return them."""

    def _gone(self, peer: PeerType) -> bool:
        replaced = self._known_generations[peer.member.rank] > peer.member.generation + 1
        return replaced or (self.transport.reachable(peer.member) and self._ended(peer.member))

    def _ended(self, member: WorkerId) -> bool:
        return self.transport.status_of(member).gone or self.transport.dead(member)
