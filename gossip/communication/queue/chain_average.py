"""The final average of a multi-host job, as a pipelined reduction along the chain of ranks.

The running mean passes from the highest rank to the lowest, the *root*, in pieces. The workers of a host update it in
one shared buffer, so each link carries one copy of the model, and all links work at the same time.

No weights or masses change until the root has the whole result and commits it. After a failure, the survivors can
therefore still finish with their method's own protocol, the *hand-over*.
"""

import contextlib
import logging
import time
import zlib
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.member import MAX_BLOCKS, StopReason, WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.queue.peers import Peers
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.relayed_download import piece_length
from gosgd.gossip.communication.transports.slot_storage import map_tensor
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout, show_progress
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.weight_means import summation_dtype
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_BUFFER_NAME = "average"
_HEADER_BYTES = MAX_BLOCKS * torch.int64.itemsize
"""The buffer begins with the total mass of each block of the running mean."""
_POLL_S = 0.003


class _BrokenChainError(Exception):
    """A worker has failed, or does not take part."""


class ChainAverage:
    """One worker's part in the final average. A worker that cannot take part calls `status.withdraw_from_chain`.

    Args:
        masses: this worker's averaging weight for each block of the model. It is read after the last call of `drain`.
            The commit moves all masses to the root's list.
        timeout_s: how long to wait while no data moves.

    Attributes:
        included: on the root, the workers of a committed average. It includes those that failed after their part.
    """

    def __init__(self, peers: Peers[Any], flat: FlatParameters, masses: list[int], timeout_s: float) -> None:
        assert isinstance(peers.transport, MultiHost)
        self._transport = peers.transport
        self._status = peers.status
        self._peers = peers
        self._flat = flat
        self._masses = masses
        self._timeout = TransferTimeout(self._transport, timeout_s)
        self._fence = load_fence()
        self._dtype = summation_dtype(flat.vector.dtype)
        self.included: list[WorkerId] = []

    def run(self, drain: Callable[[], bool], hand_over: Callable[[], bool]) -> bool:
        """Return whether this worker now holds the average.

        Args:
            drain: handles arriving messages, and returns whether the peers have read all messages of this worker.
            hand_over: averages the survivors without the chain, and returns whether this worker holds the result.
        """
        transport = self._transport
        self._status.become_leaving()
        try:
            chain = self._agree_on_chain(drain)
            root = chain[-1]
            root_status = transport.status_of(root)
            with show_progress(
                "the final average",
                len(self._flat.vector) * self._dtype.itemsize,
                enabled=transport.me == min(filter(transport.is_local, chain)),
                done_bytes=lambda: root_status.averaged_elements * self._dtype.itemsize,
            ):
                mean, total_masses = self._reduce(chain)
                if transport.me != root:
                    self._wait_until(lambda: root_status.is_in_final_average, root)
        except _BrokenChainError as error:
            _log.info("worker %d: the final average is not pipelined, because %s", transport.me.rank, error)
            transport.cancel_fetch()
            self._status.withdraw_from_chain()
            return hand_over()
        self._status.commit_final_average()
        if transport.me != root:
            self._masses[:] = [0] * len(self._masses)
            self._status.become_gone()
            return False
        for worker_id in chain[:-1]:  # the mass audit needs the counters that they send when they leave
            self._await_departure(worker_id)
        if any(transport.status_of(worker_id).has_left_chain for worker_id in chain[:-1]):
            hand_over()  # a worker that has missed the commit would otherwise consider itself the last one
        self._masses[:] = total_masses.tolist()
        self._flat.load(mean)
        self.included = chain
        return True

    def _agree_on_chain(self, drain: Callable[[], bool]) -> list[WorkerId]:
        """Wait until no message is in flight and all workers see the same members. Return these, with the root last."""
        while not self._timeout.has_expired():
            is_drained = drain()
            peers = self._peers.expected()
            if all(self._transport.is_local(peer.member) for peer in peers):
                raise _BrokenChainError("no other host is left")
            for peer in peers:
                if not peer.valid or peer.status.finish != StopReason.ALL_STEPS_DONE or peer.status.has_left_chain:
                    raise _BrokenChainError(f"worker {peer.member.rank} does not take part")
            if is_drained:
                chain = sorted([self._transport.me, *(peer.member for peer in peers)], reverse=True)
                self._status.set_chain_id(1 + zlib.crc32(repr(chain).encode()))
                if all(peer.status.chain_id == self._status.chain_id for peer in peers):
                    return chain
            time.sleep(_POLL_S)
        raise _BrokenChainError("the workers were not ready in time")

    def _reduce(self, chain: list[WorkerId]) -> tuple[Tensor, Tensor]:
        """Add this worker's weights to the running mean piece by piece. Return it and the masses of its blocks."""
        transport, vector = self._transport, self._flat.vector
        position = chain.index(transport.me)
        buffer = self._open_buffer(chain)
        total_masses = buffer[:_HEADER_BYTES].view(torch.int64)[: len(self._masses)]
        mean = buffer[_HEADER_BYTES:].view(self._dtype)
        successor = chain[min(position + 1, len(chain) - 1)]
        if not transport.is_local(successor):
            transport.offer(_BUFFER_NAME, buffer)
        length = piece_length(mean, hops=len(chain) - 1)
        fractions: list[float] = []
        for start in range(0, len(vector), length):
            stop = min(start + length, len(vector))
            if position > 0:
                self._receive(buffer, start, stop, chain[position - 1], root=chain[-1])
            if start == 0:
                masses = total_masses.new_tensor(self._masses)
                fractions = (masses.double() / total_masses.add_(masses)).nan_to_num(1.0).tolist()
            for block, fraction in enumerate(fractions):
                part = transport.spec.part(block)
                if (span := slice(max(start, part.start), min(stop, part.stop))).start < span.stop:
                    mean[span].lerp_(vector[span].to("cpu", self._dtype), fraction)
            self._fence()
            self._status.set_averaged_elements(stop)
            transport.send_status(successor)
            self._timeout.restart()
        return mean, total_masses

    def _open_buffer(self, chain: list[WorkerId]) -> Tensor:
        transport = self._transport
        creator = next(filter(transport.is_local, chain))
        if creator != transport.me:
            self._wait_until(lambda: transport.status_of(creator).averaged_elements > 0, creator, chain[-1])
        path = transport.directory.tensors / _BUFFER_NAME
        nbytes = _HEADER_BYTES + len(self._flat.vector) * self._dtype.itemsize
        try:
            return map_tensor(path, nbytes, torch.uint8, create=creator == transport.me)
        except (UserError, OSError) as error:
            _log.warning("worker %d: the final average takes longer without a buffer: %s", transport.me.rank, error)
            raise _BrokenChainError("it has no buffer") from None

    def _receive(self, buffer: Tensor, start: int, stop: int, sender: WorkerId, root: WorkerId) -> None:
        """Wait until the elements from `start` to `stop` in this host's buffer include the weights of `sender`."""
        transport = self._transport
        status, chain_id = transport.status_of(sender), self._status.chain_id
        self._wait_until(lambda: status.averaged_elements >= stop and status.chain_id == chain_id, sender, root)
        self._fence()
        if not transport.is_local(sender):
            itemsize = self._dtype.itemsize
            span = slice(_HEADER_BYTES + start * itemsize if start else 0, _HEADER_BYTES + stop * itemsize)
            self._wait_until(transport.fetch(_BUFFER_NAME, buffer, sender, span).is_set, sender, root)

    def _await_departure(self, worker_id: WorkerId) -> None:
        with contextlib.suppress(_BrokenChainError):
            self._wait_until(lambda: self._transport.status_of(worker_id).gone, worker_id)

    def _wait_until(self, condition: Callable[[], bool], *needed: WorkerId) -> None:
        while True:
            # Look for failures first, or a worker could fulfil the condition and exit in between.
            failed_ranks = [worker_id.rank for worker_id in needed if not self._takes_part(worker_id)]
            if condition():
                return
            if failed_ranks:
                raise _BrokenChainError(f"worker {failed_ranks[0]} has failed or withdrawn")
            if self._timeout.has_expired():
                raise _BrokenChainError("a piece did not arrive in time")
            time.sleep(_POLL_S)

    def _takes_part(self, worker_id: WorkerId) -> bool:
        transport = self._transport
        is_present = worker_id == transport.me or transport.is_present(worker_id)
        return is_present and transport.status_of(worker_id).chain_id == self._status.chain_id
