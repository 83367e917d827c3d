"""Published weights of all members in shared memory, for evaluation. Readers never delay the writer.

The weights are published block by block, in a ring with room for one block more than the weights have. So a complete
version of every block exists at any time. A reader checks afterwards that the writer has not reused the block.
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
from gosgd.gossip.weights.weight_means import mean_by_shares
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


class Published(NamedTuple):
    """One block of a member's weights, or all of them.

    Attributes:
        vector: the weights, which the member may overwrite later.
        mass: shares it held; 0 for methods without mass.
        intact: returns whether the vector has not been overwritten so far; call it after reading.
    """

    member: WorkerId
    vector: Tensor
    step: int
    mass: int
    intact: Callable[[], bool] = lambda: True


class SnapshotStorage(Protocol):
    """The part of a transport that publishes and finds weights."""

    me: WorkerId
    words: ControlBlock

    def open(self, member: WorkerId) -> ControlBlock:
        """A member's control words."""

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Memory for the blocks that a member has published last [blocks + 1, block_size]."""


def newest(published: int, block: int, blocks: int) -> int:
    """Return the number, from 1, of a block's newest version among `published` blocks. It is below 1 without one."""
    return published - (published - 1 - block) % blocks


class PublicationReader:
    """Reads the published weights of all members. It needs no shared memory of its own."""

    def __init__(self, transport: SnapshotStorage) -> None:
        self._transport = transport
        self._fence = load_fence()

    def newest(self, member: WorkerId, block: int = 0) -> Published | None:
        """Return the newest version of a block of a member's weights without copying it, or None without one."""
        words = self._transport.open(member)
        try:
            ring = self._transport.publication(member)  # of a member on another host: requests it
        except (FileNotFoundError, ValueError):  # nothing published, or weights of another size
            return None
        number = newest(words[control_block.PUBLISHED], block, len(ring) - 1)
        if number <= 0:
            return None
        self._fence()
        place = number % len(ring)
        about = control_block.PUBLICATION + 2 * place

        def intact() -> bool:
            self._fence()
            return words[control_block.PUBLISHING] < number + len(ring)

        length = max(0, self._transport.words[control_block.DIMENSION] - block * ring.shape[1])
        return Published(member, ring[place, :length], words[about], words[about + 1], intact)

    def read(self, member: WorkerId, attempts: int = 3) -> Published | None:
        """Return a copy of a member's weights, or None if it has none or publishes faster than they are copied."""
        found = self.newest(member)
        if found is None:
            return None
        weights = found.vector.new_empty(self._transport.words[control_block.DIMENSION], device="cpu")
        for block, part in enumerate(torch.split(weights, len(found.vector))):
            for _ in range(attempts):
                found = self.newest(member, block)
                if found is None:
                    return None
                part.copy_(found.vector)
                if found.intact():
                    break
            else:
                return None
        assert found is not None
        return found._replace(vector=weights, intact=lambda: True)


class Publisher(PublicationReader):
    """Also publishes this member's weights, for which it allocates shared memory: the weights and one block."""

    def __init__(self, transport: SnapshotStorage) -> None:
        super().__init__(transport)
        self._ring = transport.publication(transport.me, create=True)
        self.blocks = len(self._ring) - 1
        self._size = self._ring.shape[1]

    def publish(self, vector: Tensor, step: int, masses: Sequence[int] = ()) -> None:
        """Publish a copy of `vector` [D], the weights after `step`, with the mass of every block."""
        words = self._transport.words
        for block, mass in enumerate(masses or [0] * self.blocks):
            start = block * self._size
            number = words[control_block.PUBLISHED] + 1
            words[control_block.PUBLISHING] = number
            self._fence()
            place = number % len(self._ring)
            part = vector[start : start + self._size]
            self._ring[place, : len(part)].copy_(part)
            about = control_block.PUBLICATION + 2 * place
            words[about] = step
            words[about + 1] = mass
            self._fence()
            words[control_block.PUBLISHED] = number


def publisher_if_room(transport: SnapshotStorage) -> Publisher | None:
    """Return a publisher, or warn and return None without memory for it: the training and its model matter more.

    Call this once, because each attempt fills the file system for a moment.
    """
    try:
        with torch.inference_mode(False):  # later publications write to this memory outside of an evaluation
            return Publisher(transport)
    except (UserError, OSError) as error:
        rank = transport.me.rank
        _log.warning(
            "worker %d: cannot share its weights for evaluation, so evaluations leave this worker out: %s", rank, error
        )
        return None


def consensus_of(published: Sequence[Published]) -> Tensor:
    """w~ = sum lambda_m w_m / sum lambda_m over snapshots; the plain mean if all masses are 0.

    16-bit weights are summed in float32, so that the mean of equal weights equals them.

    Args:
        published: at least one snapshot.

    Returns:
        The consensus weights [D].
    """
    masses = [float(one.mass) for one in published]
    if not any(masses):
        masses = [1.0] * len(published)
    vectors = [one.vector for one in published]
    return mean_by_shares(vectors, [mass / sum(masses) for mass in masses]).to(vectors[0].dtype)
