"""A pipelined broadcast: each host downloads a vector in pieces, and passes them on to the host of the next rank."""

import threading

from torch import Tensor

from gosgd.gossip.communication.membership.member import FinalModel, WorkerId
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.nixl import page_aligned_tensor

_PIECES_PER_HOP, _MIN_PIECE_BYTES, _MAX_PIECE_BYTES = 8, 64 << 10, 32 << 20


def piece_length(vector: Tensor, hops: int) -> int:
    """Return the elements per piece. Each hop delays a pipeline by one piece, but each piece costs a round trip."""
    piece_bytes = vector.nbytes // (_PIECES_PER_HOP * max(1, hops))
    return min(max(piece_bytes, _MIN_PIECE_BYTES), _MAX_PIECE_BYTES) // vector.itemsize


class RelayedDownload:
    """Downloads the final model that is offered as `name`. If a source fails, it continues from another one.

    Args:
        relays: whether other hosts may read the pieces. A worker's status has room for the progress of one download.
    """

    def __init__(self, transport: MultiHost, name: str, like: Tensor, relays: bool) -> None:
        self.name = name
        self.buffer = page_aligned_tensor(len(like), dtype=like.dtype)
        self._transport = transport
        self._relays = relays
        self._relay_name = f"part of {name}"
        self._piece_length = piece_length(like, hops=len(transport.remotes()))
        self._piece = self._piece_at(0)
        self._source: WorkerId | None = None
        self._has_arrived = threading.Event()
        if relays:
            transport.offer(self._relay_name, self.buffer)

    def poll(self) -> bool:
        """Request the next piece if its source has it, and return whether the download is complete."""
        transport = self._transport
        if self._has_arrived.is_set():
            if self._relays:
                self._announce(self._piece.stop)
            if self._piece.stop == len(self.buffer):
                return True
            self._piece = self._piece_at(self._piece.stop)
            self._source, self._has_arrived = None, threading.Event()
        sources = self._sources()
        if sources and self._source not in sources:
            # Waiting only for lower ranks rules out a cycle.
            source = max((worker_id for worker_id in sources if worker_id < transport.me), default=min(sources))
            if sources[source] == self.name or transport.status_of(source).relayed_elements >= self._piece.stop:
                self._source = source
                self._has_arrived = transport.fetch(sources[source], self.buffer, source, self._piece)
        return False

    def _piece_at(self, start: int) -> slice:
        return slice(start, min(start + self._piece_length, len(self.buffer)))

    def _announce(self, elements: int) -> None:
        transport = self._transport
        transport.status.set_relayed_elements(elements)
        offers = transport.remote_offers()
        followers = [worker_id for worker_id, name in offers if name == self._relay_name and worker_id > transport.me]
        if followers:
            transport.send_status(min(followers))

    def _sources(self) -> dict[WorkerId, str]:
        """Return the name of the offer of each worker that has the whole model, or a lower rank and a part of it."""
        transport = self._transport
        sources = {}
        for worker_id, name in transport.remote_offers():
            status = transport.status_of(worker_id)
            # The status of a relay that has finished may arrive before its offer of the whole model.
            has_given_up = status.final_model != FinalModel.WANTED and status.relayed_elements < len(self.buffer)
            is_relay = name == self._relay_name and not has_given_up and worker_id < transport.me
            if (name == self.name or is_relay) and transport.reachable(worker_id):
                sources[worker_id] = name
        return sources
