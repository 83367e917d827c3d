"""Publishes weight snapshots for other workers to read, and averages the snapshots into the consensus model."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.published_weights import (
    PublicationReader,
    PublishedWeights,
    Publisher,
    consensus_of,
    try_create_publisher,
)
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.weights.consensus_error import Consensus, consensus_error
from gosgd.gossip.weights.flat_parameters import FlatParameters

_MAX_READ_ATTEMPTS = 3
"""Maximum attempts to read a published block, which its owner may overwrite during the read."""


class Publishing:
    """Publishes this worker's weights and reads every worker's published weights, without blocking on peers."""

    def __init__(self, transport: Transport, view: JobView, flat: FlatParameters) -> None:
        self._transport = transport
        self._view = view
        self._flat = flat
        self._publisher: Publisher | None = None
        self._reader = PublicationReader(transport)
        self._allocation_failed = False

    @property
    def allocated(self) -> bool:
        """Whether the buffer for published weights has been allocated."""
        return self._publisher is not None

    def allocate(self) -> Publisher:
        """Return the publisher, allocating its shared memory on the first call."""
        if self._publisher is None:
            with torch.inference_mode(False):  # the buffer is later updated in place outside inference mode
                self._publisher = Publisher(self._transport)
        return self._publisher

    def publish(self, step: int, job_step: int, masses: Sequence[int]) -> None:
        """Publish a snapshot of the weights, or warn once if there is not enough shared memory.

        `step` is the local step and `job_step` the global step. `masses` has each block's push-sum weight, if any.
        """
        if self._publisher is None and not self._allocation_failed:
            self._publisher = try_create_publisher(self._transport)
            self._allocation_failed = self._publisher is None
        if self._publisher is not None:
            self._publisher.publish(self._flat.vector, step, masses)
        self._transport.status.set_published_at(job_step)  # even if allocation failed, so that peers stop waiting

    def published(self, block: int) -> list[PublishedWeights]:
        """Return the newest version of a block from every worker that contributes to the consensus."""
        snapshots = [self._reader.newest(worker_id, block) for worker_id in self._view.contributors()]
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
        """Return the weighted mean of the published weights. Faster than `consensus`, which also computes the error."""
        spec = self._transport.spec
        vector = torch.empty(spec.dimension, dtype=spec.dtype, device="cpu")
        for block in range(spec.blocks):
            for _ in range(_MAX_READ_ATTEMPTS):
                versions = published(block)
                if not versions:
                    continue
                vector[spec.part(block)] = consensus_of(versions)
                if all(snapshot.intact() for snapshot in versions):
                    break
            else:
                return None
        return vector

    def consensus(self, published: Callable[[int], list[PublishedWeights]], central: Tensor | None) -> Consensus | None:
        """Compute the consensus weights and consensus error block by block, allocating at most one weight vector.

        Returns None if no weights have been published, or if they are overwritten faster than they can be read.

        Args:
            published: returns every worker's published version of a block.
            central: the method's central weights, if any. Otherwise the workers' weighted mean is used.
        """
        spec = self._transport.spec
        vector = torch.empty(spec.dimension, dtype=spec.dtype, device="cpu") if central is None else central
        error = 0.0
        versions: list[PublishedWeights] = []
        for block in range(spec.blocks):
            part = spec.part(block)
            parameters = max(0, self._flat.parameter_size - part.start)  # the consensus error excludes buffers
            for _ in range(_MAX_READ_ATTEMPTS):
                versions = published(block)
                if not versions:
                    continue
                if central is None:
                    vector[part] = consensus_of(versions)
                distance = consensus_error([snapshot.vector[:parameters] for snapshot in versions])
                if all(snapshot.intact() for snapshot in versions):
                    error += distance
                    break
            else:
                return None
        steps = [self._view.status(snapshot.member).published_at for snapshot in versions]
        return Consensus(vector, error, steps)
