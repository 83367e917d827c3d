"""Multi-host policy for sending weights to joining workers, which minimizes transfers over the network."""

import math
import threading
import time
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.transports.base import ReplacedError
from gosgd.gossip.communication.transports.join_policy import JoinPolicy
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.network_thread import ABSENCE_TIMEOUT_S
from gosgd.gossip.communication.transports.remote.sponsor import BootstrapPeerSelector
from gosgd.gossip.communication.transports.remote.state_updates import INITIAL_WEIGHTS
from gosgd.gossip.weights.tensor_pieces import digest
from gosgd.utils.errors import UserError

_JOIN_S = 20.0
"""Timeout for the first response from a remote peer when a worker joins from a new host."""
_SLOW_STEP_S = 0.25
"""If steps take longer than this, allocate enough buffers to send all weight blocks to a joining worker at once."""
_OFFER_PREFIX = f"{INITIAL_WEIGHTS} "
_INITIAL_HOST_MARKER = "founded"
"""Marker file in the shared-memory directory of a host that has run one of the job's initial workers."""


class MultiHostJoinPolicy(JoinPolicy):
    """Decides how a joining worker gets weights in a multi-host job. Create it before calling `Transport.appear`.

    Args:
        select_bootstrap_peer: whether to ask one remote peer for its weights. Pass False if the caller requests them.
    """

    def __init__(self, transport: MultiHost, select_bootstrap_peer: bool = True) -> None:
        self._transport = transport
        self._status = transport.status
        self._peer_responded = False
        self._requested_digest: int | None = None
        self._has_arrived = threading.Event()
        self._last_step_and_time = 0, 0.0
        worker_id = transport.me
        if worker_id.generation == 0 and worker_id.rank < transport.directory.founders:
            transport.directory.claim(_INITIAL_HOST_MARKER)
        nbytes = transport.spec.dimension * transport.spec.dtype.itemsize
        self._bootstrap_selector = BootstrapPeerSelector(
            worker_id, self._status, transport.local_host.live_peers, nbytes
        )
        if select_bootstrap_peer:
            transport.poll_callbacks.append(self._update_bootstrap)

    def check_membership(self) -> None:
        transport = self._transport
        history = transport.local_host.history
        if history.has_ended(transport.me):
            raise ReplacedError(
                f"worker {transport.me.rank} was unreachable for so long that the job has given its rank to another"
                " worker, so this process cannot continue training"
            )
        if self._peer_responded:
            return
        remotes = transport.remotes()
        self._peer_responded = any(remote.serial for remote in remotes) or self._status.state >= State.ACTIVE
        waited_s = time.monotonic() - max((remote.heard_at for remote in remotes), default=math.inf)
        if not self._peer_responded and waited_s > _JOIN_S and not (history.steps or self.may_begin_with_own_weights()):
            ranks = sorted(remote.member.rank for remote in remotes)
            raise UserError(
                f"got no answer from workers {ranks} within {_JOIN_S:.0f} s; the hosts must be able to connect to each"
                " other in both directions: use a tunnel such as WireGuard, or set UCX_TCP_PORT_RANGE and open those"
                " ports in the firewall"
            )

    def awaits_remote_peers(self) -> bool:
        now = time.monotonic()
        silent_peers = [remote for remote in self._transport.remotes() if not (remote.serial or remote.ended)]
        return any(now - remote.heard_at < ABSENCE_TIMEOUT_S for remote in silent_peers)

    def may_begin_with_own_weights(self) -> bool:
        """Forbid starting from local weights on a host that joined late, as unreachable hosts may still be training."""
        return not self._transport.hosts.elastic or (self._transport.directory.path / _INITIAL_HOST_MARKER).exists()

    def may_send_first_weights(self, member: WorkerId) -> bool:
        """Return whether a joining worker is on this host, or has asked this particular worker for its weights."""
        transport = self._transport
        return (
            transport.same_host(transport.me, member) or transport.status_of(member).bootstrap_peer == transport.me.rank
        )

    def offer_initial_weights(self, weights: Tensor) -> None:
        transport = self._transport
        remote_initial_ranks = set(range(transport.directory.founders)) - set(transport.hosts.local_ranks)
        if remote_initial_ranks:  # offer only if needed, because the transport keeps the tensor alive
            transport.offer(f"{_OFFER_PREFIX}{digest(weights)}", weights)
        transport.cancel_fetch()

    def remote_initial_weights(self) -> int | None:
        names = (name for _, name in self._transport.remote_offers() if name.startswith(_OFFER_PREFIX))
        return next((int(name.removeprefix(_OFFER_PREFIX)) for name in names), None)

    def obtain_initial_weights(self, weights_digest: int, own: Tensor, place: Callable[[], Tensor]) -> bool:
        """Copy or download the job's initial weights, if this worker is the lowest live rank on its host."""
        # The digest changes if the source fails, and the next rank offers its own weights.
        if weights_digest != self._requested_digest and self._downloads_for_host():
            self._requested_digest = weights_digest
            if digest(own) == weights_digest:
                place().copy_(own)
                return True
            self._has_arrived = self._transport.fetch(f"{_OFFER_PREFIX}{weights_digest}", place())
        return self._has_arrived.is_set()

    def _downloads_for_host(self) -> bool:
        transport, me = self._transport, self._transport.me
        return all(
            transport.dead(member) for member in transport.members() if member < me and transport.same_host(member, me)
        )

    def _update_bootstrap(self, now: float) -> None:
        """Choose the peer to get weights from, and add message buffers if a joining worker wants our weights."""
        transport = self._transport
        remotes = transport.remotes()
        self._bootstrap_selector.update(remotes, now)
        steps, last_step_time = self._last_step_and_time
        if steps != self._status.process_steps:
            self._last_step_and_time = self._status.process_steps, now
        elif now - last_step_time > _SLOW_STEP_S and transport.blocks > 1:
            required_slots = transport.blocks + 2  # one buffer per block of the model, plus two for other peers
            requests_our_weights = (
                remote.status.bootstrap_peer == transport.me.rank
                for remote in remotes
                if remote.reachable and not remote.ended
            )
            if transport.slots() < required_slots and any(requests_our_weights):
                transport.grow_to(required_slots, "a worker joins on another host")
