"""Publishes weight snapshots for other workers to read, and averages the snapshots into the consensus model."""

import time
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.published_weights import (
    PublicationReader,
    PublishedWeights,
    Publisher,
    Snapshot,
    SnapshotSource,
    consensus_of,
    try_create_publisher,
)
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.weights.consensus_error import Consensus, consensus_error
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.weight_sample import sample_indices, sample_stride
from gosgd.utils.usable_memory import available_memory

_MAX_READ_ATTEMPTS = 3
"""Maximum attempts to read another worker's weight snapshot, which that worker may overwrite during the read."""
_MAX_COPY_FRACTION = 1 / 4
"""Fraction of the available memory that copies of the snapshots may take after a read has failed."""
_WRITE_TIMEOUT_S, _MIN_WRITE_BYTES_PER_S = 1.0, 5e8
"""A reader waits this long, plus the model's size at this rate, for a local worker to finish writing its snapshot."""
_POLL_INTERVAL_S = 0.001


class Publishing:
    """Shares snapshots of this worker's weights and reads the other workers' snapshots, without delaying those workers.

    Attributes:
        sources: describes the snapshots in the last result of `mean` or `consensus`.
        used_central_weights: whether the last `consensus` returned central weights, which are newer than the snapshots.
    """

    def __init__(self, transport: Transport, view: JobView, flat: FlatParameters) -> None:
        self._transport = transport
        self._view = view
        self._flat = flat
        self._publisher: Publisher | None = None
        self._reader = PublicationReader(transport)
        self._allocation_failed = False
        self.budget = transport.snapshot_budget if isinstance(transport, MultiHost) else None
        self.sources: list[SnapshotSource] = []
        self.used_central_weights = False

    @property
    def allocated(self) -> bool:
        """Whether the shared memory for this worker's weight snapshots has been allocated."""
        return self._publisher is not None

    def allocate(self) -> Publisher:
        """Return the writer of this worker's weight snapshots, allocating its shared memory on the first call."""
        if self._publisher is None:
            with torch.inference_mode(False):  # the buffer is later updated in place outside inference mode
                self._publisher = Publisher(self._transport)
        return self._publisher

    def publish(self, step: int, job_step: int, masses: Sequence[int]) -> None:
        """Publish a snapshot of the weights, or warn once if there is not enough shared memory.

        `step` is the local step and `job_step` the global step. `masses` has a push-sum weight per model slice, if any.
        """
        if self._publisher is None and not self._allocation_failed:
            self._publisher = try_create_publisher(self._transport)
            self._allocation_failed = self._publisher is None
        if self._publisher is not None:
            self._publisher.publish(self._flat.vector, step, masses, job_step)
        self._transport.status.set_published_at(job_step)  # peers wait for this, so set it even without a snapshot

    def plan_downloads(self, step: int | None = None, lifetime: float = 1.0) -> None:
        """Let the next average include other hosts only if the link has room for that; see `SnapshotBudget.plan`."""
        if self.budget is not None:
            num_remote = sum(not self._transport.is_local(worker_id) for worker_id in self._view.contributors())
            self.budget.plan(num_remote * self._flat.vector.nbytes, time.monotonic(), step, lifetime)

    @property
    def skips_other_hosts(self) -> bool:
        return self.budget is not None and self.budget.is_exceeded

    def published(self, block: int) -> list[PublishedWeights]:
        """Return each live or finished worker's latest snapshot of the weight slice with index `block`."""
        worker_ids = self._view.contributors()
        if self.skips_other_hosts:  # earlier downloads are out of date
            worker_ids = [*filter(self._transport.is_local, worker_ids)]
        snapshots = [self._reader.newest(worker_id, block) for worker_id in worker_ids]
        return [snapshot for snapshot in snapshots if snapshot is not None]

    def newest_weights(self) -> PublishedWeights | None:
        """Return a copy of the newest weights that any worker has published, including failed workers."""
        snapshots = [self._reader.newest(worker_id) for worker_id in self._view.all_members()]
        candidates = [snapshot for snapshot in snapshots if snapshot is not None]
        # Sort by global step first: a fast worker's higher local step count does not mean that its weights are newer.
        candidates.sort(
            key=lambda snapshot: (self._view.status(snapshot.member).published_at, snapshot.step), reverse=True
        )
        for candidate in candidates:
            weights = self._reader.read(candidate.member)
            if weights is not None:
                return weights
        return None

    def mean(self, published: Callable[[int], list[PublishedWeights]]) -> Tensor | None:
        """Return the weighted mean of the workers' weight snapshots, or None if they cannot be read consistently."""
        spec = self._transport.spec
        vector = torch.empty(spec.dimension, dtype=spec.dtype, device="cpu")

        def average(block: int, versions: list[PublishedWeights]) -> None:
            vector[spec.part(block)] = consensus_of(versions)

        return vector if self._read_blocks(published, average) else None

    def consensus(self, published: Callable[[int], list[PublishedWeights]], central: Tensor | None) -> Consensus | None:
        """Compute the workers' mean weights and their spread (consensus error), slice by slice to save memory.

        Returns None if there are no weight snapshots, or if they are overwritten faster than they can be read.

        Args:
            published: returns every worker's snapshot of the weight slice with a given index.
            central: weights to return instead of the mean, such as the parameter server's.
        """
        spec = self._transport.spec
        vector = torch.empty(spec.dimension, dtype=spec.dtype, device="cpu") if central is None else central
        self.used_central_weights = central is not None
        errors = [0.0] * spec.blocks
        padding = self._flat.padding_indices()  # compressed updates leave noise there

        def average(block: int, versions: list[PublishedWeights]) -> None:
            part = spec.part(block)
            parameters = max(0, self._flat.parameter_size - part.start)  # the consensus error excludes buffers
            gaps = padding[(part.start <= padding) & (padding < part.stop)] - part.start
            if central is None:
                vector[part] = consensus_of(versions)
            distance = consensus_error([snapshot.vector[:parameters] for snapshot in versions])
            distance -= consensus_error([snapshot.vector[gaps] for snapshot in versions])
            errors[block] = max(distance, 0.0)

        if not self._read_blocks(published, average):
            return None
        return Consensus(vector, sum(errors), [source.job_step for source in self.sources])

    def estimate_error(self, published: Callable[[int], list[PublishedWeights]], central: Tensor) -> Consensus | None:
        """Like `consensus` with central weights, but read the snapshots only at `sample_indices`."""
        spec = self._transport.spec
        self.used_central_weights = True
        errors = [0.0] * spec.blocks
        indices = sample_indices(self._flat.parameter_size)

        def measure(block: int, versions: list[PublishedWeights]) -> None:
            part = spec.part(block)
            offsets = indices[(part.start <= indices) & (indices < part.stop)] - part.start
            errors[block] = consensus_error([snapshot.vector[offsets] for snapshot in versions])

        if not self._read_blocks(published, measure):
            return None
        return Consensus(central, sample_stride(self._flat) * sum(errors), [source.job_step for source in self.sources])

    def lacks_workers(self, at_last_step: bool = False) -> bool:
        """Return whether the last average left out a live or finished worker, on this host or another.

        Args:
            at_last_step: whether a worker also counts as left out if it has taken steps since its snapshot.
        """
        steps = {source.member: source.step for source in self.sources}
        return any(
            worker_id not in steps or (at_last_step and steps[worker_id] < self._view.status(worker_id).step)
            for worker_id in self.expected_workers()
        )

    def expected_workers(self) -> list[WorkerId]:
        """Return the live or finished workers of all hosts, except those that have no weights yet."""
        statuses = {worker_id: self._view.status(worker_id) for worker_id in self._view.contributors(on_all_hosts=True)}
        return [
            worker_id for worker_id, status in statuses.items() if status.state == State.ACTIVE or status.process_steps
        ]

    def _read_blocks(
        self,
        published: Callable[[int], list[PublishedWeights]],
        visit: Callable[[int, list[PublishedWeights]], None],
    ) -> bool:
        """Call `visit` for every block of one snapshot per worker, and return whether that has succeeded.

        The snapshots are read in place. If a worker overwrites its own, all blocks are visited again. That attempt uses
        copies if they fit in memory, because among many workers, one may be publishing at any time.
        """
        self.sources = []
        nbytes = self._flat.vector.nbytes
        for attempt in range(_MAX_READ_ATTEMPTS):
            worker_ids = [first_block.member for first_block in published(0)]
            copies = attempt > 0 and len(worker_ids) * nbytes <= _MAX_COPY_FRACTION * available_memory()
            snapshots = [snapshot for worker_id in worker_ids if (snapshot := self._snapshot(worker_id, copies))]
            if not snapshots:
                return False
            for block in range(self._transport.spec.blocks):
                versions = [snapshot.blocks[block] for snapshot in snapshots]
                visit(block, versions)
                if not all(version.intact() for version in versions):
                    break
            else:
                self.sources = [snapshot.source for snapshot in snapshots]
                return True
        return False

    def _snapshot(self, worker_id: WorkerId, copies: bool) -> Snapshot | None:
        """Return a worker's snapshot, or None if it is still being downloaded, or its writer has stalled."""
        is_local = self._transport.same_host(self._transport.me, worker_id)
        deadline = time.monotonic() + _WRITE_TIMEOUT_S + self._flat.vector.nbytes / _MIN_WRITE_BYTES_PER_S
        while True:
            snapshot = self._reader.snapshot(worker_id)
            if snapshot is not None and copies:
                snapshot = snapshot.copy()
            if snapshot is not None or not is_local or time.monotonic() > deadline:
                return snapshot
            time.sleep(_POLL_INTERVAL_S)
