"""`modulo` with two kernels to write a block and one to merge it.

Writing reads the weights twice, because a group's period depends on how far its whole tensor has moved.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from gosgd.gossip.compression.arrays import as_tensor
from gosgd.gossip.compression.base import Placement, Tensors, Workspace
from gosgd.gossip.compression.fused import modulo_kernels
from gosgd.gossip.compression.fused.grids import TILE_GROUPS
from gosgd.gossip.compression.modulo import Modulo
from gosgd.gossip.compression.modulo_arithmetic import COLUMNS, GROUP_SIZE
from gosgd.gossip.compression.padded_groups import group_counts
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator


class FusedModulo(Modulo):
    """Keeps the state of `Modulo`, and updates it in the kernels."""

    def bind(self, vector: Tensor, placement: Placement, workspace: Workspace) -> None:
        super().bind(vector, placement, workspace)
        self._tiles = torch.from_numpy(_tiles(placement.tensor_sizes)).to(vector.device)

    def _measure(self, vector: Tensor) -> tuple[Tensor, Tensor]:
        movement = vector.new_empty(2 * self.groups, dtype=torch.float32)
        sums = vector.new_zeros(1 + 2 * self.tensors, dtype=torch.float64)
        probe, sketch = self.tables.probe, as_tensor(self.sketch)
        modulo_kernels.measure(len(self._tiles), vector, self._tiles, probe, sketch, movement, sums)
        return movement, sums

    def reset(self, vector: Tensor) -> None:
        self._measure(vector)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        self.encode_and_measure(vector, message)

    def encode_and_measure(self, vector: Tensor, message: Tensors) -> Tensor:
        movement, sums = self._measure(vector)
        modulo_kernels.encode(
            len(self._tiles),
            vector,
            self._tiles,
            self.tables.signs_and_dither,
            movement,
            sums,
            as_tensor(self.distances),
            *message,
            self.groups * COLUMNS,
            self.next_seed,
            self.range_factor,
            self.resolution,
            int(self.is_synchronous),
            self.bits,
        )
        self.draw_seed()
        return sums[0]

    def _merge(self, message: Tensors, vector: Tensor, result: Tensor, weight: float, is_from_peer: bool) -> Tensor:
        self.out_of_range = vector.new_empty(self.groups, 1, dtype=torch.bool)
        self._statistics = vector.new_zeros(modulo_kernels.STATISTICS, dtype=torch.float64)
        modulo_kernels.merge(
            len(self._tiles),
            vector,
            result,
            self._tiles,
            self.tables.signs_and_dither,
            as_tensor(self.distances),
            as_tensor(self.scores),
            self.out_of_range,
            self._statistics,
            *message,
            self.groups * COLUMNS,
            float(weight),
            int(self.is_synchronous),
            int(is_from_peer),
            self.bits,
        )
        return result

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        self._merge(message, vector, vector, weight, is_from_peer=True)
        if distances is not None:
            distances.record(self._statistics[-1])

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        self._bind_on_first_use(like)
        return self._merge(message, like.contiguous(), like.new_empty(len(like)), 1.0, is_from_peer=True)

    def decode_own(self, message: Tensors, vector: Tensor) -> Tensor:
        return self._merge(message, vector.contiguous(), vector.new_empty(len(vector)), 1.0, is_from_peer=False)

    def range_statistics(self, vector: Tensor, with_sizes: bool) -> Tensor:
        return self._statistics[: 5 if with_sizes else 3]


def _tiles(tensor_sizes: Sequence[int]) -> np.ndarray:
    """Cut each tensor into tiles. A row has a tile's first element, its size, its first group and its tensor."""
    tile_numel = TILE_GROUPS.value * GROUP_SIZE
    tiles, start, first_group = [], 0, 0
    for tensor, (size, groups) in enumerate(zip(tensor_sizes, group_counts(tensor_sizes, GROUP_SIZE), strict=True)):
        offsets = np.arange(0, size, tile_numel, dtype=np.int64)
        numels, tensors = np.minimum(size - offsets, tile_numel), np.full_like(offsets, tensor)
        tiles.append(np.stack([start + offsets, numels, first_group + offsets // GROUP_SIZE, tensors], axis=1))
        start += size
        first_group += groups
    return np.concatenate(tiles)
