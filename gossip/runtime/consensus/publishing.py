"""Publishing of a worker's weights, and the consensus of the weights that all workers have published."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.published_weights import (
    PublicationReader,
    Published,
    Publisher,
    consensus_of,
    publisher_if_room,
)
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.weights.consensus_error import Consensus, consensus_error
from gosgd.gossip.weights.flat_parameters import FlatParameters

_ATTEMPTS = 3
"""Number of times that a block is read if its owner overwrites it meanwhile."""


class Publishing:
    """Publishes the weights of one worker, and reads those of all. No call waits for another worker."""

    def __init__(self, transport: Transport, view: JobView, flat: FlatParameters) -> None:
        self._transport = transport
        self._view = view
        self._flat = flat
        self._publisher: Publisher | None = None
        self._reader = PublicationReader(transport)
        self._has_no_room = False

    @property
    def allocated(self) -> bool:
        """Whether this worker has memory for published weights."""
        return self._publisher is not None

    def allocate(self) -> Publisher:
        """Allocate the shared memory for published weights at the first call, and return the access to it."""
        if self._publisher is None:
            with torch.inference_mode(False):  # later publications write to this memory outside of an evaluation
                self._publisher = Publisher(self._transport)
        return self._publisher

    def publish(self, step: int, job_step: int, masses: Sequence[int]) -> None:
        """Publish a copy of the weights, or warn once if there is no memory for it.

        Args:
            step: local steps that the weights contain.
            job_step: step of the job.
            masses: mass of every block; empty for methods without mass.
        """
        if self._publisher is None and not self._has_no_room:
            self._publisher = publisher_if_room(self._transport)
            self._has_no_room = self._publisher is None
        if self._publisher is not None:
            self._publisher.publish(self._flat.vector, step, masses)
        self._transport.status.set_published_at(job_step)  # also without weights, so that no worker waits for them

    def published(self, block: int) -> list[Published]:
        """Return the newest version of a block from every worker that contributes to the consensus."""
        found = [self._reader.newest(member, block) for member in self._view.contributors()]
        return [one for one in found if one is not None]

    def newest_weights(self) -> Published | None:
        """Return a copy of the newest weights that any member has published, including dead members."""
        found = [self._reader.newest(member) for member in self._view.all_members()]
        candidates = [one for one in found if one is not None]
        # The step of the job comes first, because a fast worker has made more steps of its own.
        candidates.sort(key=lambda one: (self._view.status(one.member).published_at, one.step), reverse=True)
        for candidate in candidates:
            weights = self._reader.read(candidate.member)
            if weights is not None:
                return weights
        return None

    def mean(self, published: Callable[[int], list[Published]]) -> Tensor | None:
        """Return the mean [D] by mass, like `consensus`, but without the time that the consensus error takes."""
        spec = self._transport.spec
        vector = torch.empty(spec.dimension, dtype=spec.dtype, device="cpu")
        for block in range(spec.blocks):
            for _ in range(_ATTEMPTS):
                versions = published(block)
                if not versions:
                    continue
                vector[spec.part(block)] = consensus_of(versions)
                if all(one.intact() for one in versions):
                    break
            else:
                return None
        return vector

    def consensus(self, published: Callable[[int], list[Published]], central: Tensor | None) -> Consensus | None:
        """Compute w~ and the consensus error block by block, with one vector [D] for any number of workers.

        Args:
            published: returns the workers' versions of a block.
            central: w~ if the method has a central variable. Otherwise w~ is the weighted mean of the workers.

        Returns:
            None without published weights, or if they are overwritten faster than they can be read.
        """
        spec = self._transport.spec
        vector = torch.empty(spec.dimension, dtype=spec.dtype, device="cpu") if central is None else central
        error = 0.0
        versions: list[Published] = []
        for block in range(spec.blocks):
            part = spec.part(block)
            parameters = max(0, self._flat.parameter_size - part.start)  # buffers do not count in the error
            for _ in range(_ATTEMPTS):
                versions = published(block)
                if not versions:
                    continue
                if central is None:
                    vector[part] = consensus_of(versions)
                distance = consensus_error([one.vector[:parameters] for one in versions])
                if all(one.intact() for one in versions):
                    error += distance
                    break
            else:
                return None
        steps = [self._view.status(one.member).published_at for one in versions]
        return Consensus(vector, error, steps)
