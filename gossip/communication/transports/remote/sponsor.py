"""Choice of the *sponsor*: the one worker of another host that sends a joining worker its first weights.

Workers of different hosts do not see each other's messages. Without a sponsor each of them would send a copy.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import OwnStatus, WorkerStatus
from gosgd.gossip.communication.transports.remote.remote_member import RemoteMember

_PATIENCE_S = 30.0
"""Time after which a worker that has sent nothing is replaced as the source of the weights."""
_SLOW_LINK = 2e6
"""Bytes per second at which a joining worker of this host is expected to get its weights, at least."""


class SponsorChoice:
    """Names the sponsor of this member while it is joining. Only the network thread calls it.

    A member names none if it can get the weights on its own host, so that one copy crosses the link for all.

    Args:
        neighbors: returns the other living members of this host.
        nbytes: size of the weights.
    """

    def __init__(
        self, me: WorkerId, status: OwnStatus, neighbors: Callable[[], Mapping[WorkerId, WorkerStatus]], nbytes: int
    ) -> None:
        self._worker_id = me
        self._status = status
        self._neighbors = neighbors
        self._copy_s = nbytes / _SLOW_LINK
        self._joining_since: float | None = None
        self._sponsor: RemoteMember | None = None
        self._progress_at = 0.0

    def update(self, remotes: Sequence[RemoteMember], now: float) -> None:
        """Name a sponsor, replace one that does not send, or withdraw the name."""
        if self._status.state != State.JOINING:
            self._joining_since = None
            self._name(None, now)
            return
        if self._joining_since is None:
            self._joining_since = now
        able = [one for one in remotes if one.reachable and not one.ended and one.status.state == State.ACTIVE]
        bootstrap_peer = self._sponsor
        if bootstrap_peer is not None and bootstrap_peer.announcements:
            self._progress_at = now
        if not able or self._has_source_here(now - self._joining_since):
            self._name(None, now)
        elif bootstrap_peer not in able or now - self._progress_at > _PATIENCE_S:
            later = [one for one in able if bootstrap_peer is not None and one.member > bootstrap_peer.member]
            self._name(min(later or able, key=lambda one: one.member), now)

    def _has_source_here(self, waited_s: float) -> bool:
        """Return whether a member of this host has weights, or is the one that gets them from another host."""
        if waited_s > _PATIENCE_S + self._copy_s:  # that member may be stopped
            return False
        own = self._sponsor is None, self._worker_id
        for member, status in self._neighbors().items():
            if status.state == State.ACTIVE and self._sponsor is None:
                return True
            if status.state == State.JOINING and (status.bootstrap_peer is None, member) < own:
                return True
        return False

    def _name(self, bootstrap_peer: RemoteMember | None, now: float) -> None:
        self._sponsor = bootstrap_peer
        self._progress_at = now
        self._status.set_sponsor(None if bootstrap_peer is None else bootstrap_peer.member.rank)
