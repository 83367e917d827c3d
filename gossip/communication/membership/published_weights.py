"""Weight snapshots that workers publish in shared memory for evaluation. Readers never block the writer.

Weights are published block by block into a ring buffer with one spare entry, so a complete version of every block
always exists. As with a seqlock, a reader checks afterwards that the writer has not overwritten the entry.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.weights.weight_means import weighted_sum
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


class PublishedWeights(NamedTuple):
    """A snapshot of a worker's weights, or of one weight block."""

    member: WorkerId
    vector: Tensor  # the weights, which the worker may overwrite later
    step: int
    mass: int  # push-sum weight in integer units, or 0 for methods without push-sum
    intact: Callable[[], bool] = lambda: True  # call after reading `vector`, to check that it was not overwritten


class SnapshotStorage(Protocol):
    """The subset of `Transport` needed to publish and read weight snapshots."""

    me: WorkerId
    words: ControlBlock

    def open(self, member: WorkerId) -> ControlBlock:
        """Return a worker's shared status array, which includes the counters of its weight snapshots."""

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Return the ring buffer of a worker's published weights, shape [blocks + 1, block_size]."""


def latest_sequence(published: int, block: int, blocks: int) -> int:
    """Return the number (from 1) of the last write to `block` among `published` round-robin writes; <= 0 if none."""
    return published - (published - 1 - block) % blocks


class PublicationReader:
    """Reads the weight snapshots that workers share for evaluation, without allocating shared memory."""

    def __init__(self, transport: SnapshotStorage) -> None:
        self._transport = transport
        self._fence = load_fence()

    def newest(self, member: WorkerId, block: int = 0) -> PublishedWeights | None:
        """Return a zero-copy view of the latest published version of a weight block, or None if there is none."""
        control_words = self._transport.open(member)
        try:
            ring_buffer = self._transport.publication(member)  # for a remote worker, this also starts the download
        except (FileNotFoundError, ValueError):  # nothing is published yet, or the model size differs
            return None
        sequence = latest_sequence(control_words[control_block.PUBLISH_COUNT], block, len(ring_buffer) - 1)
        if sequence <= 0:
            return None
        self._fence()
        ring_index = sequence % len(ring_buffer)
        metadata_index = control_block.SNAPSHOT_METADATA + 2 * ring_index

        def intact() -> bool:
            self._fence()
            return control_words[control_block.PUBLISH_STARTED] < sequence + len(ring_buffer)

        length = max(0, self._transport.words[control_block.NUMEL] - block * ring_buffer.shape[1])
        return PublishedWeights(
            member,
            ring_buffer[ring_index, :length],
            control_words[metadata_index],
            control_words[metadata_index + 1],
            intact,
        )

    def read(self, worker_id: WorkerId, attempts: int = 3) -> PublishedWeights | None:
        """Copy a worker's published weights. Returns None if there are none, or if they keep being overwritten."""
        snapshot = self.newest(worker_id)
        if snapshot is None:
            return None
        weights = snapshot.vector.new_empty(self._transport.words[control_block.NUMEL], device="cpu")
        for block, block_weights in enumerate(torch.split(weights, len(snapshot.vector))):
            for _ in range(attempts):
                snapshot = self.newest(worker_id, block)
                if snapshot is None:
                    return None
                block_weights.copy_(snapshot.vector)
                if snapshot.intact():
                    break
            else:
                return None
        assert snapshot is not None
        return snapshot._replace(vector=weights, intact=lambda: True)


class Publisher(PublicationReader):
    """Copies this worker's weights to shared memory for evaluation. Allocates the model's size plus one spare block."""

    def __init__(self, transport: SnapshotStorage) -> None:
        super().__init__(transport)
        self._ring_buffer = transport.publication(transport.me, create=True)
        self.blocks = len(self._ring_buffer) - 1
        self._block_size = self._ring_buffer.shape[1]

    def publish(self, vector: Tensor, step: int, masses: Sequence[int] = ()) -> None:
        """Copy the flat weights `vector` to shared memory, along with `step` and each block's push-sum weight."""
        control_words = self._transport.words
        for block, mass in enumerate(masses or [0] * self.blocks):
            start = block * self._block_size
            sequence = control_words[control_block.PUBLISH_COUNT] + 1
            control_words[control_block.PUBLISH_STARTED] = sequence
            self._fence()
            ring_index = sequence % len(self._ring_buffer)
            block_weights = vector[start : start + self._block_size]
            self._ring_buffer[ring_index, : len(block_weights)].copy_(block_weights)
            metadata_index = control_block.SNAPSHOT_METADATA + 2 * ring_index
            control_words[metadata_index] = step
            control_words[metadata_index + 1] = mass
            self._fence()
            control_words[control_block.PUBLISH_COUNT] = sequence


def try_create_publisher(transport: SnapshotStorage) -> Publisher | None:
    """Create a `Publisher`. If shared memory is too small, warn and return None so that training can continue.

    Call this only once, because each failed attempt briefly fills the file system.
    """
    try:
        with torch.inference_mode(False):  # the buffer is later updated in place outside inference mode
            return Publisher(transport)
    except (UserError, OSError) as error:
        rank = transport.me.rank
        _log.warning(
            "worker %d: cannot share its weights for evaluation, so evaluations leave this worker out: %s", rank, error
        )
        return None


def consensus_of(published: Sequence[PublishedWeights]) -> Tensor:
    """Average one or more snapshots in proportion to their push-sum weights, or uniformly if those are all 0.

    16-bit weights are accumulated in float32, so that averaging identical weights leaves them unchanged.
    """
    masses = [float(snapshot.mass) for snapshot in published]
    if not any(masses):
        masses = [1.0] * len(published)
    vectors = [snapshot.vector for snapshot in published]
    return weighted_sum(vectors, [mass / sum(masses) for mass in masses]).to(vectors[0].dtype)
