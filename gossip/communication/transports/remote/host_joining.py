"""Rules by which a member gets its first weights in a job on several hosts, so that few copies cross the network."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.transports.base import ReplacedError
from gosgd.gossip.communication.transports.join_policy import JoinPolicy
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.network_thread import ABSENCE_S
from gosgd.gossip.communication.transports.remote.sponsor import SponsorChoice
from gosgd.utils.errors import UserError

_JOIN_S = 20.0
"""Time within which a member of another host must answer a member that joins from a new host."""
_SLOW_STEP_S = 0.25
"""A sponsor whose step takes longer adds slots, so that it can send all blocks after one step."""
_FOUNDED = "founded"
"""File in the job directory of a host that has had a founder."""


class HostJoining(JoinPolicy):
    """Joining across hosts. Build it before the member appears.

    Args:
        names_sponsor: False if the protocol of the method asks a member for the weights itself.
    """

    def __init__(self, transport: MultiHost, names_sponsor: bool = True) -> None:
        self._transport = transport
        self._status = transport.status
        self._answered = False
        self._initial_requested = False
        self._last_step = 0, 0.0
        me = transport.me
        if me.generation == 0 and me.rank < transport.directory.founders:
            transport.directory.claim(_FOUNDED)
        nbytes = transport.spec.dimension * transport.spec.dtype.itemsize
        self._sponsor = SponsorChoice(me, self._status, transport.local_host.living, nbytes)
        if names_sponsor:
            transport.regular_tasks.append(self._serve_joining)

    def check_membership(self) -> None:
        transport = self._transport
        history = transport.local_host.history
        if history.has_ended(transport.me):
            raise ReplacedError(
                f"worker {transport.me.rank} was unreachable for so long that the job has given its rank to another"
                " worker, so this process cannot continue training"
            )
        if self._answered:
            return
        remotes = transport.remotes()
        self._answered = any(one.serial for one in remotes) or self._status.state >= State.ACTIVE
        waited = time.monotonic() - max((one.heard_at for one in remotes), default=math.inf)
        if not self._answered and waited > _JOIN_S and not (history.steps or self.may_begin_with_own_weights()):
            ranks = sorted(one.member.rank for one in remotes)
            raise UserError(
                f"got no answer from workers {ranks} within {_JOIN_S:.0f} s; the hosts must be able to connect to each"
                " other in both directions: use a tunnel such as WireGuard, or set UCX_TCP_PORT_RANGE and open those"
                " ports in the firewall"
            )

    def awaits_members(self) -> bool:
        now = time.monotonic()
        silent = [one for one in self._transport.remotes() if not (one.serial or one.ended)]
        return any(now - one.heard_at < ABSENCE_S for one in silent)

    def may_begin_with_own_weights(self) -> bool:
        """Return False on a host that has joined later: the others may be out of its reach, and still train."""
        return not self._transport.hosts.elastic or (self._transport.directory.path / _FOUNDED).exists()

    def may_send_first_weights(self, member: WorkerId) -> bool:
        """Return whether a joining member is on this host, or has named this member as its sponsor."""
        transport = self._transport
        return (
            transport.same_host(transport.me, member) or transport.status_of(member).bootstrap_peer == transport.me.rank
        )

    def offer_initial(self, weights: Tensor) -> None:
        transport = self._transport
        founders_elsewhere = set(range(transport.directory.founders)) - set(transport.hosts.local_ranks)
        if founders_elsewhere:  # the offer keeps the memory of the weights
            transport.offer_vector(weights)
        transport.cancel_fetch()

    def fetch_initial(self, place: Callable[[], Tensor], arrived: Callable[[], None]) -> None:
        """Read the initial weights of the founders from another host, if this is the lowest member here."""
        transport = self._transport
        me = transport.me
        lower = (member for member in transport.members() if member < me and transport.same_host(member, me))
        if not self._initial_requested and all(map(transport.dead, lower)):
            self._initial_requested = True
            transport.fetch_vector(place(), arrived)

    def _serve_joining(self, now: float) -> None:
        """Name this member's sponsor, and prepare to be that of another one. The network thread calls this."""
        transport = self._transport
        remotes = transport.remotes()
        self._sponsor.update(remotes, now)
        steps, stepped_at = self._last_step
        if steps != self._status.process_steps:
            self._last_step = self._status.process_steps, now
        elif now - stepped_at > _SLOW_STEP_S and transport.blocks > 1:
            needed = transport.blocks + 2  # two slots remain for the messages to other peers
            named = (
                one.status.bootstrap_peer == transport.me.rank for one in remotes if one.reachable and not one.ended
            )
            if transport.slots() < needed and any(named):
                transport.grow_to(needed, "a worker joins on another host")
