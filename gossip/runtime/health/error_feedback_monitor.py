"""Warns if error feedback keeps growing, because the compressor then withholds much of the training."""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from gosgd.gossip.communication.queue.completion_queue import CompletionQueue

_SAMPLE_SIZE = 2**15
_FIRST_CHECK = 32
_GROWTH, _SHARE = 1.25, 0.3
"""Warn if the error has grown by this factor since the last check, and exceeds this share of the sum of all updates."""


class ErrorFeedbackMonitor:
    """Follows a sample of the tensor `error`, and checks it whenever the number of exchanges has doubled."""

    def __init__(self, error: Tensor, warn: Callable[[str], None]) -> None:
        self._stride = len(error) // _SAMPLE_SIZE | 1  # an even stride would meet only some columns of a matrix
        self._error = error[:: self._stride]
        self._total = torch.zeros_like(self._error)
        self._warn = warn
        self._reads = CompletionQueue()
        self._exchanges, self._next_check = 0, _FIRST_CHECK
        self._previous_norm = math.inf

    def observe(self, update: Tensor) -> None:
        """Note an update before it is compressed."""
        if self._exchanges == self._next_check:
            self._next_check *= 2
            self._reads.read_later([torch.linalg.vector_norm(one) for one in (self._error, self._total)], self._check)
        self._reads.run_completed()
        self._exchanges += 1
        self._total.add_(update[:: self._stride])

    def _check(self, error: float, total: float) -> None:
        if error > _GROWTH * self._previous_norm and error > _SHARE * total > 0:
            self._warn(
                f"the error feedback keeps growing, and withholds {error / total:.0%} of the updates of a block after"
                f" {self._exchanges} exchanges, so some weights learn too slowly or oscillate; use more bits, as in"
                " compress: int2 or int4, or less outer momentum"
            )
        self._previous_norm = error
