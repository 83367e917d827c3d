"""Consensus of the workers, the consensus error, and its estimate from received messages."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.weights.int8_format import GROUP

_PIECE = 1 << 18
"""Elements of each worker that are compared at a time."""
_BLOCK, _BLOCKS = GROUP, 64
"""Length and number of the blocks in a sample of coordinates. A block has one scale in an int8 message."""
_LATEST = 64
"""Largest number of distances that wait on the device; older ones would have no weight."""


class Consensus(NamedTuple):
    """Consensus of the workers at an evaluation.

    Attributes:
        vector: w~ [D].
        error: see `consensus_error`.
        steps: steps of the job at which the included workers published their weights.
    """

    vector: Tensor
    error: float
    steps: list[int]


def consensus_error(weights: Tensor | Sequence[Tensor]) -> float:
    """epsilon = sum_m ||w_m - mean||^2 (thesis section 2.5.1, with the mean of the workers in place of w~).

    Args:
        weights: one row per worker, shape [M, D], or M vectors of shape [D]. Pass only the parameters, which are the
            first `FlatParameters.parameter_size` elements of a flat vector.
    """
    error = 0.0
    for pieces in zip(*(torch.split(vector, _PIECE) for vector in weights), strict=True):
        mean = sum(piece.double() for piece in pieces) / len(pieces)
        error += float(sum((piece - mean).square().sum() for piece in pieces))
    return error


class OnlineEstimate:
    """Estimates epsilon from received messages: E||w_r - w_s||^2 = 2 epsilon / (M - 1).

    The distance of large models is measured on a random sample of coordinate blocks, because all D coordinates would
    take as long as the merge. It is averaged over messages with an exponential decay.

    Args:
        decay: weight of earlier messages.
        seed: of the sample.
    """

    def __init__(self, decay: float = 0.9, seed: int = 0) -> None:
        self._decay = decay
        self._generator = torch.Generator().manual_seed(seed)
        self._mean = 0.0
        self._weight = 0.0
        self._draws = torch.empty(0, dtype=torch.long, device="cpu")
        self._next = 0
        self._pending: deque[Tensor] = deque(maxlen=_LATEST)

    def observe(self, own: Tensor, received: Tensor, scales: Tensor | None = None) -> None:
        """Measure one message before it is merged, without waiting for the device; both [D] on one device.

        Args:
            scales: [D / GROUP, 1], if `received` holds the values of an int8 message.
        """
        distance = self._distance(own, received, scales)
        if distance.device.type == "cpu":
            self._add(float(distance))
        else:
            self._pending.append(distance)

    def _add(self, distance: float) -> None:
        self._mean = self._decay * self._mean + (1 - self._decay) * distance
        self._weight = self._decay * self._weight + (1 - self._decay)

    def error(self, workers: int) -> float | None:
        """The estimate of epsilon for M workers, or None before the first message; waits for the device."""
        while self._pending:
            self._add(float(self._pending.popleft()))
        return self._mean / self._weight * (workers - 1) / 2 if self._weight and workers > 1 else None

    def _distance(self, own: Tensor, received: Tensor, scales: Tensor | None) -> Tensor:
        rows = own.numel() // _BLOCK
        if rows <= _BLOCKS:
            if scales is not None:
                received = (received.view(rows, _BLOCK) * scales).flatten()
            return (own - received).float().square().sum()
        if self._next == len(self._draws):  # one draw takes as long as the gather, so draw a thousand samples at a time
            draws = torch.randint(rows, (1000, _BLOCKS), generator=self._generator, device="cpu")
            if own.is_cuda:  # a copy from pageable memory would block the host
                draws = draws.pin_memory()
            self._draws = draws.to(own.device, non_blocking=True)
            self._next = 0
        sample = self._draws[self._next]
        self._next += 1
        theirs = received[: rows * _BLOCK].view(rows, _BLOCK)[sample]
        if scales is not None:
            theirs = theirs * scales[sample]
        gap = own[: rows * _BLOCK].view(rows, _BLOCK)[sample] - theirs
        return gap.float().square().sum() * (own.numel() / gap.numel())
