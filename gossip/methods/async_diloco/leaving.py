"""The end of a worker: it delivers its last packets, and one worker is chosen to report the final model.

Workers that have made all their steps stay until all of them have the same base. So the final model need not be sent.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from gosgd.gossip.communication.membership.member import FinalModel, State, StopReason, WorkerId
from gosgd.gossip.communication.queue.channels import Channel, seconds_per_byte
from gosgd.gossip.methods.async_diloco.delivery import Delivery
from gosgd.gossip.runtime.job import Job

_log = logging.getLogger("gosgd")
_SHORTEST_PAUSE_S, _LONGEST_PAUSE_S = 0.001, 0.1


class Leaving:
    """Takes one worker out of the job, after it has made its last packets.

    Args:
        exchange: makes one round of the protocol.
        timeout_s: time after which a peer from which nothing arrives is no longer waited for.
    """

    def __init__(self, delivery: Delivery, job: Job, exchange: Callable[[], None], timeout_s: float) -> None:
        self._delivery = delivery
        self._channels = delivery.channels
        self._transport = delivery.channels.transport
        self._status = self._transport.status
        self._exchange = exchange
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + timeout_s
        self._progress = 0, 0
        self._outdated: set[WorkerId] = set()  # their bases must not be the final model
        self._completed = self._status.finish == StopReason.ALL_STEPS_DONE
        self._each_host = job.elastic and self._completed  # every host of an elastic job ends with the consensus

    def run(self, decided: bool | None = None) -> bool:
        """Return whether this worker holds the final model. If not, it is gone.

        Args:
            decided: the result, if another process of this worker has found it.
        """
        self._status.become_leaving()
        if not self._wait_until(self._has_delivered):
            lacking = {peer.member for peer in self._peers() if not self._has_delivered_to(peer)}
            _log.warning(
                "worker %d: exiting after %.0f s, although workers %s have not received its last updates",
                self._transport.me.rank,
                self._timeout_s,
                sorted(member.rank for member in lacking),
            )
            if self._completed:
                self._outdated = lacking
        holds = decided
        if holds is None:
            self._wait_until(lambda: self._holds(patient=True) is not None)
            holds = bool(self._holds(patient=False))
        if holds:
            self._status.set_final_model(FinalModel.HELD)
            self._wait_until(lambda: not self._rivals())  # their last packets may still arrive
        else:
            self._status.become_gone()
        return holds

    def _wait_until(self, condition: Callable[[], bool]) -> bool:
        start_time = time.monotonic()
        while True:
            self._exchange()
            if condition():
                return True
            present = self._channels.received_bytes, sum(peer.fragments_sent for peer in self._channels.peers)
            # A slow link may need longer than the time limit. After a signal the worker has no more time.
            if present != self._progress and self._completed:
                self._progress = present
                fragment_s = self._transport.spec.slot_bytes * seconds_per_byte(self._channels.peers)
                self._deadline = time.monotonic() + self._timeout_s + fragment_s
            elif time.monotonic() > self._deadline:
                return False
            time.sleep(min(_LONGEST_PAUSE_S, _SHORTEST_PAUSE_S + (time.monotonic() - start_time) / 50))

    def _peers(self) -> list[Channel]:
        return [peer for peer in self._channels.expected() if peer.valid]

    def _has_delivered(self) -> bool:
        """Return whether all peers have read this worker's packets, and those that have completed have its base."""
        return all(map(self._has_delivered_to, self._peers()))

    def _has_delivered_to(self, peer: Channel) -> bool:
        if not self._completed or peer.status.finish != StopReason.ALL_STEPS_DONE:
            return self._delivery.has_delivered(peer)
        # A peer that holds the final model has agreed with this worker, and may read no more.
        return peer.status.final_model == FinalModel.HELD or self._delivery.agrees_with(peer)

    def _competes(self, member: WorkerId) -> bool:
        return not self._each_host or self._transport.same_host(self._transport.me, member)

    def _rivals(self) -> list[Channel]:
        """Return the peers that might hold the final model instead of this worker."""
        return [peer for peer in self._peers() if self._competes(peer.member) and peer.member not in self._outdated]

    def _holds(self, patient: bool) -> bool | None:
        """Return whether this worker is the one with the final model: the lowest that finds no other one training.

        Args:
            patient: whether to return None while the result depends on a peer that is joining or has not decided.
        """
        transport = self._transport
        # A worker reports its result before it is gone, so the states are read first.
        states = {peer.member: peer.state() for peer in self._rivals()}
        for member in filter(self._competes, transport.members()):
            status = transport.status_of(member)
            if status.final_model == FinalModel.HELD and (member in states or status.gone):
                return False
        if State.ACTIVE in states.values():
            return False
        lower = any(member < transport.me and state == State.LEAVING for member, state in states.items())
        if patient and (lower or State.JOINING in states.values()):
            return None
        return not lower and self._delivery.complete
