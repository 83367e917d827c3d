"""Computes the consensus error (the spread of the workers' weights), exactly or online from received messages."""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

_CHUNK_NUMEL = 1 << 18
"""Number of elements per worker that are processed at a time."""
_BLOCK_SIZE, _SAMPLED_BLOCKS = 64, 64
"""Weight distances are estimated from random blocks. A block is one int8 quantization group, so it has one scale."""
_MAX_PENDING_DISTANCES = 64
"""Maximum number of weight distances kept unread on the GPU. Older ones would barely affect the moving average."""


class Consensus(NamedTuple):
    """The average of the workers' weights (the consensus model) at an evaluation.

    Attributes:
        vector: the flat consensus weights, shape [D].
        error: sum of the workers' squared distances from their mean.
        steps: the global step of each worker's weight snapshot in the average.
    """

    vector: Tensor
    error: float
    steps: list[int]


def consensus_error(weights: Tensor | Sequence[Tensor]) -> float:
    """Return sum_m ||w_m - mean||^2, the squared distance of the workers from their mean (thesis section 2.5.1).

    Args:
        weights: one row per worker, shape [M, D], or M vectors of shape [D]. Pass only the parameters, which are the
            first `FlatParameters.parameter_size` elements of a flat vector.
    """
    error = 0.0
    for chunks in zip(*(torch.split(vector, _CHUNK_NUMEL) for vector in weights), strict=True):
        mean = sum(chunk.double() for chunk in chunks) / len(chunks)
        error += float(sum((chunk - mean).square().sum() for chunk in chunks))
    return error


class ConsensusErrorEstimator:
    """Estimates the consensus error from received messages, using E||w_receiver - w_sender||^2 = 2 error / (M - 1).

    For large models the distance is measured on randomly sampled blocks, because a full pass would take as long as the
    merge. Distances are smoothed with an exponential moving average.
    """

    def __init__(self, decay: float = 0.9, seed: int = 0) -> None:
        self._decay = decay
        self._generator = torch.Generator().manual_seed(seed)
        self._distance_ema = 0.0
        self._bias_correction = 0.0
        self._block_index_pool = torch.empty(0, dtype=torch.long, device="cpu")
        self._pool_position = 0
        self._pending_distances: deque[Tensor] = deque(maxlen=_MAX_PENDING_DISTANCES)

    def observe(self, own: Tensor, received: Tensor, scales: Tensor | None = None) -> None:
        """Record the distance between the local and received weights before a merge, without a device sync.

        Both have shape [D] and share a device. For an int8 message, `scales` [D / group size, 1] dequantizes
        `received`.
        """
        self.record(self._squared_distance(own, received, scales))

    def record(self, distance: Tensor) -> None:
        """Record a squared distance that the caller has measured."""
        if distance.device.type == "cpu":
            self._update_ema(float(distance))
        else:
            self._pending_distances.append(distance)

    def _update_ema(self, distance: float) -> None:
        self._distance_ema = self._decay * self._distance_ema + (1 - self._decay) * distance
        self._bias_correction = self._decay * self._bias_correction + (1 - self._decay)

    def error(self, workers: int) -> float | None:
        """Return the estimated consensus error, or None before the first message. Synchronizes the device."""
        while self._pending_distances:
            self._update_ema(float(self._pending_distances.popleft()))
        return (
            self._distance_ema / self._bias_correction * (workers - 1) / 2
            if self._bias_correction and workers > 1
            else None
        )

    def _squared_distance(self, local_weights: Tensor, received: Tensor, scales: Tensor | None) -> Tensor:
        num_blocks = local_weights.numel() // _BLOCK_SIZE
        if num_blocks <= _SAMPLED_BLOCKS:
            if scales is not None:
                received = (received.view(num_blocks, _BLOCK_SIZE) * scales).flatten()
            return (local_weights - received).float().square().sum()
        if self._pool_position == len(
            self._block_index_pool
        ):  # pre-draw block indices for 1000 calls to amortize the cost of randint
            index_pool = torch.randint(num_blocks, (1000, _SAMPLED_BLOCKS), generator=self._generator, device="cpu")
            if local_weights.is_cuda:  # a copy from pageable memory would block the host
                index_pool = index_pool.pin_memory()
            self._block_index_pool = index_pool.to(local_weights.device, non_blocking=True)
            self._pool_position = 0
        block_ids = self._block_index_pool[self._pool_position]
        self._pool_position += 1
        received_sample = received[: num_blocks * _BLOCK_SIZE].view(num_blocks, _BLOCK_SIZE)[block_ids]
        if scales is not None:
            received_sample = received_sample * scales[block_ids]
        difference = (
            local_weights[: num_blocks * _BLOCK_SIZE].view(num_blocks, _BLOCK_SIZE)[block_ids] - received_sample
        )
        return difference.float().square().sum() * (local_weights.numel() / difference.numel())
