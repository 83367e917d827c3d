"""Brings a sample of each worker's last weights to the worker that computes the final consensus error.

Which worker that is becomes known only when the others have left. So every worker asks for the samples before it
leaves, and none exits until all remote workers have withdrawn their requests.
"""

import contextlib
import math
import time
from collections.abc import Callable, Sequence

from torch import Tensor

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.transports.remote.final_model_sharing import SERVE_TIMEOUT_S
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.nixl import page_aligned_tensor
from gosgd.gossip.communication.transports.slot_storage import map_tensor
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout
from gosgd.gossip.weights.consensus_error import consensus_error
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.weight_sample import sample_stride, sample_weights
from gosgd.utils.errors import UserError

_POLL_INTERVAL_S = 0.005
_NAME = "sample"


class FinalSamples:
    """Offers this worker's sample and requests the others. Create it after the last step, before the worker leaves.

    Args:
        interrupted: polled while waiting. Returning True cancels the wait.
    """

    def __init__(self, transport: MultiHost, flat: FlatParameters, interrupted: Callable[[], bool]) -> None:
        self._transport = transport
        self._interrupted = interrupted
        self._stride = sample_stride(flat)
        self._sample = sample_weights(flat).cpu()
        if transport.status.state == State.ACTIVE:
            with contextlib.suppress(UserError):  # full shared memory costs the metric, but not the final model
                transport.offer(_NAME, self._map(transport.me, create=True).copy_(self._sample))
        transport.status.set_wants_snapshots(True)

    def estimate_error(self, workers: Sequence[WorkerId]) -> tuple[float, list[int]]:
        """On the last worker, return the consensus error (NaN if a sample is missing) and the samples' global steps."""
        samples = {worker_id: sample for worker_id in workers if (sample := self._read(worker_id)) is not None}
        self._transport.status.set_wants_snapshots(False)
        error = self._stride * consensus_error([*samples.values()]) if len(samples) == len(workers) else math.nan
        return error, [*map(self._transport.published_step, samples)]

    def serve(self) -> None:
        """On every other worker, wait until no remote worker needs this worker's sample."""
        transport = self._transport
        transport.status.set_wants_snapshots(False)
        self._wait_while(
            lambda: any(
                peer.status.wants_snapshots and transport.is_present(peer.member) for peer in transport.remotes()
            )
        )

    def _map(self, worker_id: WorkerId, create: bool = False) -> Tensor:
        return map_tensor(self._transport.file(worker_id, _NAME), len(self._sample), self._sample.dtype, create)

    def _read(self, worker_id: WorkerId) -> Tensor | None:
        transport = self._transport
        if transport.is_local(worker_id):
            is_written = transport.status_of(worker_id).finished and transport.file(worker_id, _NAME).exists()
            return self._map(worker_id) if is_written else None
        sample = page_aligned_tensor(len(self._sample), dtype=self._sample.dtype)
        has_arrived = transport.fetch(_NAME, sample, worker_id)
        self._wait_while(lambda: not has_arrived.is_set() and (worker_id, _NAME) in transport.remote_offers())
        return sample if has_arrived.is_set() else None

    def _wait_while(self, condition: Callable[[], bool]) -> None:
        timeout = TransferTimeout(self._transport, SERVE_TIMEOUT_S)
        while condition() and not self._interrupted() and not timeout.has_expired():
            time.sleep(_POLL_INTERVAL_S)
