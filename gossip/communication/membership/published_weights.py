"""Weight snapshots that workers publish in shared memory for evaluation. Readers never block the writer.

Weights are published block by block into a ring buffer with one spare entry, so a complete version of every block
always exists. As with a seqlock, a reader checks afterwards that the writer has not overwritten the entry. While a
snapshot is written or downloaded, the latest blocks belong to two snapshots, so each entry has its snapshot's number.
"""

import logging
import time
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


class BlockMetadata(NamedTuple):
    """The control words that describe one entry of the ring buffer."""

    number: int  # counts the worker's snapshots from 1
    step: int
    mass: int
    job_step: int
    sent_bytes_word: int  # the value of `SENT_BYTES`
    time_ns: int  # Unix time of the snapshot, or of its download, since the clocks of two hosts may differ

    @staticmethod
    def _indices(ring_index: int) -> range:
        start = control_block.SNAPSHOT_METADATA + control_block.SNAPSHOT_METADATA_SIZE * ring_index
        return range(start, start + control_block.SNAPSHOT_METADATA_SIZE)

    @classmethod
    def read(cls, words: ControlBlock, ring_index: int) -> BlockMetadata:
        return cls(*(words[index] for index in cls._indices(ring_index)))

    def write(self, words: ControlBlock, ring_index: int) -> None:
        for index, value in zip(self._indices(ring_index), self, strict=True):
            words[index] = value


class SnapshotSource(NamedTuple):
    """A worker's progress when it took a snapshot."""

    member: WorkerId
    step: int
    job_step: int
    sent_bytes: int | None
    time: float


class Snapshot(NamedTuple):
    """All blocks that a worker published at one moment."""

    source: SnapshotSource
    blocks: list[PublishedWeights]

    def copy(self) -> Snapshot | None:
        """Return a copy that the worker cannot overwrite, or None if it has already done so."""
        copies = []
        for block in self.blocks:
            copies.append(PublishedWeights(block.member, block.vector.clone(), block.step, block.mass))
            if not block.intact():
                return None
        return Snapshot(self.source, copies)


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
        ring_buffer = self._ring_buffer_of(member)
        entry = None if ring_buffer is None else self._newest_entry(member, ring_buffer, block)
        return None if entry is None else entry[0]

    def snapshot(self, member: WorkerId) -> Snapshot | None:
        """Return zero-copy views of a worker's latest snapshot, or None if it has none or is replacing it."""
        ring_buffer = self._ring_buffer_of(member)
        if ring_buffer is None:
            return None
        entries = [self._newest_entry(member, ring_buffer, block) for block in range(len(ring_buffer) - 1)]
        blocks = [entry[0] for entry in entries if entry is not None]
        metadata = [entry[1] for entry in entries if entry is not None]
        if len(blocks) < len(entries) or len({entry.number for entry in metadata}) > 1:
            return None
        first = min(metadata, key=lambda entry: entry.time_ns)
        sent_bytes = first.sent_bytes_word - 1 if first.sent_bytes_word else None
        return Snapshot(SnapshotSource(member, first.step, first.job_step, sent_bytes, first.time_ns / 1e9), blocks)

    def _ring_buffer_of(self, member: WorkerId) -> Tensor | None:
        try:
            return self._transport.publication(member)  # for a remote worker, this also starts the download
        except FileNotFoundError, ValueError:  # nothing is published yet, or the model size differs
            return None

    def _newest_entry(
        self, member: WorkerId, ring_buffer: Tensor, block: int
    ) -> tuple[PublishedWeights, BlockMetadata] | None:
        control_words = self._transport.open(member)
        sequence = latest_sequence(control_words[control_block.PUBLISH_COUNT], block, len(ring_buffer) - 1)
        if sequence <= 0:
            return None
        self._fence()
        ring_index = sequence % len(ring_buffer)
        metadata = BlockMetadata.read(control_words, ring_index)

        def intact() -> bool:
            self._fence()
            return control_words[control_block.PUBLISH_STARTED] < sequence + len(ring_buffer)

        length = max(0, self._transport.words[control_block.NUMEL] - block * ring_buffer.shape[1])
        weights = PublishedWeights(member, ring_buffer[ring_index, :length], metadata.step, metadata.mass, intact)
        return weights, metadata

    def read(self, worker_id: WorkerId, attempts: int = 3) -> PublishedWeights | None:
        """Copy a worker's published weights. Returns None if there are none, or if they keep being overwritten.

        The blocks may belong to two snapshots, so that training can restart from a worker that failed while publishing.
        """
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

    def publish(self, vector: Tensor, step: int, masses: Sequence[int] = (), job_step: int | None = None) -> None:
        """Copy the flat weights `vector` to shared memory, along with `step` and each block's push-sum weight.

        `job_step` is the global step, which defaults to `step`.
        """
        control_words = self._transport.words
        number = control_words[control_block.PUBLISH_COUNT] // self.blocks + 1
        job_step = step if job_step is None else job_step
        sent_bytes_word, time_ns = control_words[control_block.SENT_BYTES], time.time_ns()
        for block, mass in enumerate(masses or [0] * self.blocks):
            start = block * self._block_size
            sequence = control_words[control_block.PUBLISH_COUNT] + 1
            control_words[control_block.PUBLISH_STARTED] = sequence
            self._fence()
            ring_index = sequence % len(self._ring_buffer)
            block_weights = vector[start : start + self._block_size]
            self._ring_buffer[ring_index, : len(block_weights)].copy_(block_weights)
            BlockMetadata(number, step, mass, job_step, sent_bytes_word, time_ns).write(control_words, ring_index)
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
