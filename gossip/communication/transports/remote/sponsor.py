"""Selects the bootstrap peer, the single remote worker that sends its weights to a joining worker.

Workers on different hosts cannot see each other's messages, so without this choice they would all send a copy.
"""

from collections.abc import Callable, Mapping, Sequence

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import OwnStatus, WorkerStatus
from gosgd.gossip.communication.transports.remote.remote_member import RemotePeer

_BOOTSTRAP_TIMEOUT_S = 30.0
"""A joining worker asks another peer for the model's weights if the chosen peer sends nothing for this long."""
_MIN_BYTES_PER_S = 2e6
"""Minimum expected bandwidth, in bytes per second, when waiting for a local peer to download the weights."""


class BootstrapPeerSelector:
    """Selects the remote peer from which this joining worker gets its weights. Only the network thread uses this class.

    No remote peer is selected if a local worker can provide the weights, so each host downloads only one copy.

    Args:
        get_local_peers: returns the other live workers on this host.
        nbytes: size of the weights.
    """

    def __init__(
        self,
        me: WorkerId,
        status: OwnStatus,
        get_local_peers: Callable[[], Mapping[WorkerId, WorkerStatus]],
        nbytes: int,
    ) -> None:
        self._worker_id = me
        self._status = status
        self._get_local_peers = get_local_peers
        self._max_download_s = nbytes / _MIN_BYTES_PER_S
        self._joining_since: float | None = None
        self._bootstrap_peer: RemotePeer | None = None
        self._last_progress_at = 0.0

    def update(self, remotes: Sequence[RemotePeer], now: float) -> None:
        """Choose a peer to get weights from, replace it if it is unresponsive, and clear the choice after joining."""
        if self._status.state != State.JOINING:
            self._joining_since = None
            self._select_peer(None, now)
            return
        if self._joining_since is None:
            self._joining_since = now
        candidates = [
            remote
            for remote in remotes
            if remote.reachable and not remote.ended and remote.status.state == State.ACTIVE
        ]
        bootstrap_peer = self._bootstrap_peer
        if bootstrap_peer is not None and bootstrap_peer.announcements:
            self._last_progress_at = now
        if not candidates or self._has_local_source(now - self._joining_since):
            self._select_peer(None, now)
        elif bootstrap_peer not in candidates or now - self._last_progress_at > _BOOTSTRAP_TIMEOUT_S:
            next_candidates = [
                remote for remote in candidates if bootstrap_peer is not None and remote.member > bootstrap_peer.member
            ]
            self._select_peer(min(next_candidates or candidates, key=lambda remote: remote.member), now)

    def _has_local_source(self, waited_s: float) -> bool:
        """Return whether a local peer already has weights, or is responsible for downloading them."""
        if waited_s > _BOOTSTRAP_TIMEOUT_S + self._max_download_s:  # the local peer may be suspended
            return False
        priority = self._bootstrap_peer is None, self._worker_id
        for worker_id, status in self._get_local_peers().items():
            if status.state == State.ACTIVE and self._bootstrap_peer is None:
                return True
            if status.state == State.JOINING and (status.bootstrap_peer is None, worker_id) < priority:
                return True
        return False

    def _select_peer(self, bootstrap_peer: RemotePeer | None, now: float) -> None:
        self._bootstrap_peer = bootstrap_peer
        self._last_progress_at = now
        self._status.set_bootstrap_peer(None if bootstrap_peer is None else bootstrap_peer.member.rank)
