"""Shutdown for `async_diloco`: workers deliver their last updates and elect one worker to report the final model.

Finished workers wait until they all have the same global weights, so the final model never has to be transferred.
"""

import logging
import time
from collections.abc import Callable

from gosgd.gossip.communication.membership.member import FinalModel, State, StopReason, WorkerId
from gosgd.gossip.communication.queue.channels import Channel
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout
from gosgd.gossip.methods.async_diloco.delivery import Delivery
from gosgd.gossip.runtime.job import Job

_log = logging.getLogger("gosgd")
_MIN_POLL_S, _MAX_POLL_S = 0.001, 0.1


class ShutdownProtocol:
    """Delivers a worker's last weight updates, and takes part in electing the worker that outputs the final model.

    Args:
        exchange: sends and receives pending messages without blocking. It is called repeatedly while waiting.
        timeout_s: how long to wait for an unresponsive peer.
    """

    def __init__(self, delivery: Delivery, job: Job, exchange: Callable[[], None], timeout_s: float) -> None:
        self._delivery = delivery
        self._channels = delivery.channels
        self._transport = delivery.channels.transport
        self._status = self._transport.status
        self._exchange = exchange
        self._timeout_s = timeout_s
        self._timeout = TransferTimeout(self._transport, timeout_s)
        self._outdated_peers: set[WorkerId] = set()  # peers that missed updates and must not report the final model
        self._finished_all_steps = self._status.finish == StopReason.ALL_STEPS_DONE
        self._final_model_per_host = job.elastic and self._finished_all_steps

    def run(self, decided: bool | None = None) -> bool:
        """Run the shutdown, and return whether this worker was elected to output the final model.

        Args:
            decided: with a sharded model, the result from shard 0, which the other shards adopt without an election.
        """
        self._status.become_leaving()
        has_delivered = self._wait_until(self._has_delivered_to_all)
        if has_delivered or not self._transport.deadline.has_passed:  # only unresponsive peers lack the updates
            self._status.confirm_hand_over()
        if not has_delivered:
            outdated_peers = {peer.member for peer in self._peers() if not self._has_delivered_to(peer)}
            _log.log(
                self._transport.deadline.log_level,
                "worker %d: exiting after %.0f s, although workers %s have not received its last updates",
                self._transport.me.rank,
                self._timeout_s,
                sorted(worker_id.rank for worker_id in outdated_peers),
            )
            if self._finished_all_steps:
                self._outdated_peers = outdated_peers
        holds_final_model = decided
        if holds_final_model is None:
            self._wait_until(lambda: self._holds_final_model(allow_undecided=True) is not None)
            holds_final_model = bool(self._holds_final_model(allow_undecided=False))
        if holds_final_model:
            self._status.set_final_model(FinalModel.HELD)
            self._wait_until(lambda: not self._candidate_peers())  # keep applying peers' last updates until they exit
        else:
            self._status.become_gone()
        return holds_final_model

    def _wait_until(self, condition: Callable[[], bool]) -> bool:
        start_time = time.monotonic()
        while True:
            if self._transport.clock.simulated:  # the periodic check for exits depends on wall-clock time
                self._channels.remove_dead()
            self._exchange()
            if condition():
                return True
            traffic = self._channels.received_bytes, sum(peer.fragments_sent for peer in self._channels.peers)
            if self._timeout.has_expired(traffic):
                return False
            self._transport.clock.idle(min(_MAX_POLL_S, _MIN_POLL_S + (time.monotonic() - start_time) / 50))

    def _peers(self) -> list[Channel]:
        return [peer for peer in self._channels.expected() if peer.valid]

    def _has_delivered_to_all(self) -> bool:
        """Return whether all peers have read this worker's updates, and all finished peers have the same weights."""
        return all(map(self._has_delivered_to, self._peers()))

    def _has_delivered_to(self, peer: Channel) -> bool:
        if not self._finished_all_steps or peer.status.finish != StopReason.ALL_STEPS_DONE:
            return self._delivery.has_delivered(peer)
        # The peer elected to output the final model already has this worker's updates, and may have stopped reading.
        return peer.status.final_model == FinalModel.HELD or self._delivery.agrees_with(peer)

    def _may_hold_final_model(self, worker_id: WorkerId) -> bool:
        return not self._final_model_per_host or self._transport.same_host(self._transport.me, worker_id)

    def _candidate_peers(self) -> list[Channel]:
        """Return the remaining peers that are eligible to output the final model."""
        return [
            peer
            for peer in self._peers()
            if self._may_hold_final_model(peer.member) and peer.member not in self._outdated_peers
        ]

    def _holds_final_model(self, allow_undecided: bool) -> bool | None:
        """Return whether this worker outputs the final model, which the lowest rank does once no peer is training.

        Args:
            allow_undecided: whether to return None while a peer is still joining or a lower rank is still leaving.
        """
        transport = self._transport
        # Read who is alive before reading who has claimed the final model, or a peer could claim it and exit unseen.
        states = {peer.member: peer.state() for peer in self._candidate_peers()}
        for worker_id in filter(self._may_hold_final_model, transport.members()):
            status = transport.status_of(worker_id)
            if status.final_model == FinalModel.HELD and (worker_id in states or status.gone):
                return False
        if State.ACTIVE in states.values():
            return False
        lower_rank_is_leaving = any(
            worker_id < transport.me and state == State.LEAVING for worker_id, state in states.items()
        )
        if allow_undecided and (lower_rank_is_leaving or State.JOINING in states.values()):
            return None
        return not lower_rank_is_leaving and self._delivery.complete
