"""Checks that all workers use the same mixing matrices, because a mismatch would cause a deadlock."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.communication_matrices import Mix
from gosgd.utils.errors import ConfigError

_TOLERANCE = 1e-6
"""Checksum tolerance, because different hosts may round the matrix entries differently."""


class MatrixConsistencyCheck:
    """Compares checksums of the mixing matrices across workers with asynchronous all-reduces.

    `group` must be a dedicated gloo group, so that the check neither syncs the GPU nor reorders other collectives.
    """

    def __init__(self, workers: int, group: dist.ProcessGroup) -> None:
        self.group = group
        self._pending: deque[tuple[Any, Tensor, str]] = deque()
        self._checksum_weights = np.sin(
            np.arange((workers + 1) ** 2, dtype=np.float64) ** 2
        )  # pseudo-random checksum weights
        self._is_training = self._any_worker_training = True

    def announce(self, moves: Sequence[Mix], error_message: str, settings: object = None) -> Callable[[], None]:
        """Start comparing matrices and settings across workers, and check the comparisons that have completed.

        Returns a thread-safe function that waits for this comparison. A mismatch raises `ConfigError` with the message
        that was passed for the failed comparison.
        """
        edges, entries = zlib.crc32(repr(settings).encode()), 0.0
        for number, op in enumerate(moves, 1):
            edges = zlib.crc32((op.matrix != 0).tobytes(), edges)
            entries += float(op.matrix.ravel() @ self._checksum_weights) / number
        # Including the negated values lets one MAX all-reduce compute both the maximum and the minimum.
        values = torch.tensor([edges, -edges, entries, -entries, self._is_training], dtype=torch.float64, device="cpu")
        work = dist.all_reduce(values, dist.ReduceOp.MAX, self.group, async_op=True)
        self._pending.append((work, values, error_message))
        while self._pending and self._pending[0][0].is_completed():
            self._check_oldest()
        return lambda: _check(work, values, error_message)

    def wait(self) -> None:
        """Wait for all pending comparisons, and raise `ConfigError` on a mismatch."""
        while self._pending:
            self._check_oldest()

    def leave(self, error_message: str) -> None:
        """Join the checksum all-reduces until all workers finish, since peers may take extra steps without mixing."""
        self._is_training = False
        while self._any_worker_training:
            self.announce([], error_message)
            self.wait()

    def _check_oldest(self) -> None:
        work, maxima, error_message = self._pending.popleft()
        _check(work, maxima, error_message)
        self._any_worker_training = bool(maxima[-1])


def _check(work: Any, maxima: Tensor, error_message: str) -> None:
    work.wait()
    edges, negated_edges, entries, negated_entries, _ = maxima.tolist()
    if edges + negated_edges or entries + negated_entries > _TOLERANCE:
        raise ConfigError(error_message)  # not retried, because a restart would produce the same matrices
