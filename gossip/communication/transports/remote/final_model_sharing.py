"""Distributes the final consensus model to one worker per host at the end of an elastic job.

Finishing workers average their models into those of the remaining workers, so the last worker holds the final model.
The others wait until one worker on their host has downloaded it. If the last worker fails first, the waiting worker
with the largest push-sum weight provides its model instead, so that all hosts still finish with the same model.
"""

import logging
import time
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import FinalModel, JobPhase, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.nixl import page_aligned_tensor
from gosgd.gossip.communication.transports.remote.relayed_download import RelayedDownload
from gosgd.gossip.communication.transports.remote.state_updates import FINAL_MODEL
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout, show_progress

_log = logging.getLogger("gosgd")
_POLL_INTERVAL_S = 0.005
_FINAL_MODEL_MARKER = "final-model"
"""Marker file in the shared-memory directory, created by the worker that holds this host's final model."""
SERVE_TIMEOUT_S = 120.0
"""How long a worker that has left serves its data while none moves. Its peer may first wait for an unresponsive one."""


class FinalModelSharing:
    """Serves or downloads the final model on behalf of one worker. Only the training thread may use this class.

    Args:
        weights: this worker's flat weights, shape [D].
        interrupted: polled while waiting. Returning True cancels the wait.
    """

    def __init__(self, transport: MultiHost, weights: Tensor, interrupted: Callable[[], bool]) -> None:
        self._transport = transport
        self._status = transport.status
        self._weights = weights
        self._interrupted = interrupted
        self._download: RelayedDownload | None = None

    def request(self) -> None:
        """Signal that this worker wants the final model. Call this before it stops exchanging messages."""
        self._status.set_final_model(FinalModel.WANTED)

    def share(self, is_last: bool, timeout_s: float) -> bool:
        """Serve or download the final model, and return whether this worker holds its host's copy.

        Args:
            is_last: whether this worker finished last, so that its weights are the final average of all workers.
            timeout_s: timeout for peers that make no progress.
        """
        if is_last:
            return self._offer_final_model()
        self._status.become_gone()
        if self._status.final_model != FinalModel.WANTED:
            return False
        with show_progress("the final model", self._weights.nbytes):
            has_model = self._wait_for_model(timeout_s)
        if not has_model:
            self._status.set_final_model(FinalModel.NOT_WANTED)
        return has_model

    def _wait_for_model(self, timeout_s: float) -> bool:
        transport = self._transport
        timeout = TransferTimeout(transport, 2 * timeout_s)  # the model's sender may itself wait for `timeout_s`
        while not self._interrupted() and not self._held_on_this_host():
            if self._download is not None and self._download.poll():
                self._weights.copy_(self._download.buffer)
                return self._offer_final_model(self._download)
            peers = self._live_peers()
            model_available = any(status.final_model == FinalModel.HELD for status in peers.values())
            waiting_peers = {
                worker_id: status for worker_id, status in peers.items() if status.final_model == FinalModel.WANTED
            }
            peer_states = [(peer.state, peer.process_steps, peer.held_mass) for peer in peers.values() if not peer.gone]
            timed_out = timeout.has_expired((peer_states, model_available))
            if model_available:
                lower_ranked_peers = [
                    peer for peer in waiting_peers if peer < transport.me and transport.same_host(peer, transport.me)
                ]
                if timed_out or not lower_ranked_peers:
                    self._start_download()
            elif timed_out or (not peer_states and self._has_most_mass(waiting_peers)):
                _log.warning(
                    "worker %d: this worker's own weights become the final model, because the worker that was to"
                    " produce the final model has failed",
                    transport.me.rank,
                )
                return self._offer_final_model()
            time.sleep(_POLL_INTERVAL_S)
        return False

    def _live_peers(self) -> dict[WorkerId, WorkerStatus]:
        """Return the status of each peer that is neither dead nor long unreachable."""
        transport = self._transport
        peers = [worker_id for worker_id in transport.members() if worker_id != transport.me]
        return {worker_id: transport.status_of(worker_id) for worker_id in peers if transport.is_present(worker_id)}

    def _held_on_this_host(self) -> bool:
        directory = self._transport.directory.path
        return (directory / _FINAL_MODEL_MARKER).exists() or not directory.exists()

    def _has_most_mass(self, waiting_peers: dict[WorkerId, WorkerStatus]) -> bool:
        priority = -self._status.held_mass, self._transport.me
        return all(priority < (-status.held_mass, worker_id) for worker_id, status in waiting_peers.items())

    def _start_download(self) -> None:
        """Start again if another worker's model has replaced the one in progress, because the pieces must not mix."""
        names = [name for _, name in self._transport.remote_offers() if name.startswith(FINAL_MODEL)]
        if names and (self._download is None or self._download.name not in names):
            self._download = RelayedDownload(self._transport, names[0], self._weights, relays=self._download is None)

    def _offer_final_model(self, download: RelayedDownload | None = None) -> bool:
        """Offer a complete download, or else this worker's weights. Returns True for the first worker per host."""
        transport = self._transport
        if download is not None:
            transport.offer(download.name, download.buffer)
        elif self._requested_by_other_host():
            buffer = page_aligned_tensor(len(self._weights), dtype=self._weights.dtype).copy_(self._weights)
            transport.offer(f"{FINAL_MODEL} {transport.me.rank}.{transport.me.generation}", buffer)
        self._status.set_job_phase(JobPhase.OVER)
        self._status.set_final_model(FinalModel.HELD)
        return self._transport.directory.claim(_FINAL_MODEL_MARKER)

    def _requested_by_other_host(self) -> bool:
        transport = self._transport
        return any(
            status.final_model == FinalModel.WANTED and not transport.same_host(worker_id, transport.me)
            for worker_id, status in self._live_peers().items()
        )

    def serve(self) -> None:
        """Wait until no other host needs this worker's copy of the final model."""
        if self._status.final_model != FinalModel.HELD:
            return
        timeout = TransferTimeout(self._transport, SERVE_TIMEOUT_S)
        while self._requested_by_other_host() and not self._interrupted() and not timeout.has_expired():
            time.sleep(_POLL_INTERVAL_S)
