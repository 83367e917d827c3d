"""Shutdown for `p2p`: workers complete their open exchanges, and one of them computes the mean of all models."""

import time
from collections import Counter
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import FinalModel, State, StopReason, WorkerId
from gosgd.gossip.communication.queue.chain_average import ChainAverage
from gosgd.gossip.communication.queue.channels import Channel, Channels
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout, show_progress
from gosgd.gossip.methods.base import log
from gosgd.gossip.methods.p2p import records
from gosgd.gossip.methods.p2p.options import HEADER_ROOM
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.weight_means import summation_dtype

_DRAIN_ROUNDS = 3
"""Enough for a request, its reply and a confirmation. Without a limit, a rule that always replies would never end."""
_JOINT_STOP_S = 2.0
"""How long a worker that leaves early waits to see whether the whole job is stopping."""
_POLL_S = 0.002


class Shutdown:
    """One worker's part in the end of a job.

    Args:
        communicate: sends and receives without blocking.
        timeout_s: how long to wait for peers while no data moves.
    """

    def __init__(
        self, channels: Channels, flat: FlatParameters, communicate: Callable[[], None], timeout_s: float
    ) -> None:
        self._channels = channels
        self._transport = channels.transport
        self._status = channels.status
        self._flat = flat
        self._communicate = communicate
        self._timeout_s = timeout_s
        self._has_finished = self._status.finish == StopReason.ALL_STEPS_DONE
        self._unresponsive: set[Channel] = set()
        self._mean: Tensor  # on the collector, in at least float32
        self._senders_by_start: Counter[int] = Counter()
        self.averaged_along_chain: list[WorkerId] = []

    def run(self, interrupted: Callable[[], bool]) -> bool:
        """Return whether this worker now holds the final model."""
        if self._has_finished and not interrupted():
            # `PeerExchange._stay` has already waited for these.
            self._unresponsive = {peer for peer in self._peers(State.ACTIVE) if not peer.status.finished}
            for number in range(1, _DRAIN_ROUNDS + 1):
                self._drain(number)
            self._status.become_leaving()
            self._wait_for(lambda: self._peers(State.ACTIVE))
            return self._average_along_chain() if isinstance(self._transport, MultiHost) else self._average()
        self._status.withdraw_from_chain()
        self._status.become_leaving()
        deadline = time.monotonic() + min(_JOINT_STOP_S, self._timeout_s)
        while self._peers(State.ACTIVE):
            if time.monotonic() > deadline:
                return False
            self._poll()
        return self._average()

    def _drain(self, number: int) -> None:
        """Wait until all messages that any worker has sent so far are handled. Half an exchange would bias the mean."""
        ends = {peer: peer.bytes_queued for peer in self._channels.peers}
        self._wait_for(lambda: [peer for peer in self._peers(State.ACTIVE) if peer.bytes_read < ends.get(peer, 0)])
        self._transport.post_note(str(number))
        note_of = self._transport.note_of
        self._wait_for(lambda: [peer for peer in self._peers(State.ACTIVE) if int(note_of(peer.member) or 0) < number])

    def _average_along_chain(self) -> bool:
        def drain() -> bool:
            self._poll()
            return True  # a leaving worker passes no messages to its rule, so its weights are final

        chain = ChainAverage(self._channels, self._flat, [1] * self._transport.blocks, self._timeout_s)
        is_last = chain.run(drain, self._average)
        self.averaged_along_chain = chain.included
        if is_last:
            self._status.set_final_model(FinalModel.HELD)
        return is_last

    def _average(self) -> bool:
        """Send the weights to the lowest rank that is leaving, or collect them if that is this worker."""
        transport = self._transport
        while True:
            # List the peers before looking for a finished collector, or one could finish and exit unseen.
            peers = self._peers(State.LEAVING)
            statuses = map(transport.status_of, transport.members())
            if any(status.gone and status.final_model == FinalModel.HELD for status in statuses):
                return False
            candidates = [*filter(_collects, peers)] or [peer for peer in peers if peer.member < transport.me]
            if not candidates:
                self._collect(peers)
                return True
            if self._hand_over(min(candidates, key=lambda peer: peer.member)):
                self._status.confirm_hand_over()
                return False

    def _hand_over(self, collector: Channel) -> bool:
        def wait_until(condition: Callable[[], bool]) -> bool:
            self._wait_for(lambda: [] if condition() or collector not in self._peers(State.LEAVING) else [collector])
            return condition()

        if not wait_until(lambda: _collects(collector)):
            return False
        # With one record per message buffer, the collector never has to hold a whole model for each sender.
        vector = self._flat.vector
        length = (self._transport.spec.slot_bytes - HEADER_ROOM) // vector.element_size()
        for start in range(0, len(vector), length):
            fields = {"start": start, "values": vector[start : start + length]}
            collector.send(records.encode(records.Kind.FINAL_WEIGHTS, fields, vector.device))
            self._channels.flush(collector)
        return wait_until(lambda: collector.all_acknowledged)

    def _collect(self, peers: list[Channel]) -> None:
        vector = self._flat.vector
        dtype = summation_dtype(vector.dtype)
        self._mean = vector if vector.dtype == dtype else vector.to("cpu", dtype)
        self._status.set_final_model(FinalModel.HELD)
        remote_peers = sum(not self._transport.same_host(self._transport.me, peer.member) for peer in peers)
        with show_progress("the last weights", remote_peers * vector.nbytes, enabled=remote_peers > 0):
            self._wait_for(lambda: self._peers(State.LEAVING))
        if self._senders_by_start:
            vector.copy_(self._mean)
            self._flat.write_back()

    def add_to_mean(self, start: int, values: Tensor) -> None:
        self._senders_by_start[start] += 1
        self._mean[start : start + len(values)].lerp_(values.to(self._mean), 1 / (self._senders_by_start[start] + 1))

    def _peers(self, state: State) -> list[Channel]:
        peers = self._channels.expected()
        return [peer for peer in peers if peer.valid and peer.state() == state and peer not in self._unresponsive]

    def _poll(self) -> None:
        self._transport.clock.idle(_POLL_S)
        self._channels.remove_dead()
        self._communicate()

    def _wait_for(self, awaited: Callable[[], list[Channel]]) -> None:
        """Communicate until no peer is awaited. After a timeout, continue without those that still are."""
        transport = self._transport
        timeout = TransferTimeout(transport, self._timeout_s)
        while peers := awaited():
            # Active workers may exchange messages forever, which says nothing about the awaited ones.
            readers = [peer.status for peer in peers] if self._status.state == State.ACTIVE else None
            if timeout.has_expired([(peer.fragments_received, peer.bytes_read) for peer in peers], readers):
                text = "worker %d: finishing without the unresponsive workers %s"
                log.log(transport.deadline.log_level, text, transport.me.rank, sorted(one.member.rank for one in peers))
                self._unresponsive.update(peers)
                return
            self._poll()


def _collects(peer: Channel) -> bool:
    return peer.status.final_model == FinalModel.HELD
