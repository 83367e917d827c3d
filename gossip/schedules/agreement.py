"""Checks that all workers use the same mixing matrices, because a mismatch would cause a deadlock."""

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
from gosgd.utils.unprofiled import unprofiled

_CHECKSUM_TOLERANCE = 1e-6
"""Checksum tolerance, because different hosts may round the matrix entries differently."""


class MatrixConsistencyCheck:
    """Compares checksums of the mixing matrices across workers with asynchronous all-reduces.

    `group` must be a dedicated gloo group, so that the check neither syncs the GPU nor reorders other collectives.
    """

    def __init__(self, workers: int, group: dist.ProcessGroup) -> None:
        self.group = group
        self._pending_checks: deque[tuple[Any, Tensor, str]] = deque()
        # Pseudo-random coefficients, whose dot product with a flattened matrix serves as the matrix's checksum.
        self._checksum_weights = np.sin(np.arange((workers + 1) ** 2, dtype=np.float64) ** 2)
        self._is_training = self._any_worker_training = True

    @unprofiled()
    def announce(self, moves: Sequence[Mix], error_message: str, settings: object = None) -> Callable[[], None]:
        """Start an asynchronous check that all workers passed the same mixing matrices and `settings`.

        Returns a thread-safe function that waits for the result. On a mismatch, that function or a later call of this
        method raises `ConfigError(error_message)`.
        """
        edge_crc, entry_sum = zlib.crc32(repr(settings).encode()), 0.0
        for position, op in enumerate(moves, 1):
            edge_crc = zlib.crc32((op.matrix != 0).tobytes(), edge_crc)
            entry_sum += float(op.matrix.ravel() @ self._checksum_weights) / position
        # Including the negated values lets one MAX all-reduce compute both the maximum and the minimum.
        checksums = torch.tensor(
            [edge_crc, -edge_crc, entry_sum, -entry_sum, self._is_training], dtype=torch.float64, device="cpu"
        )
        work = dist.all_reduce(checksums, dist.ReduceOp.MAX, self.group, async_op=True)
        self._pending_checks.append((work, checksums, error_message))
        while self._pending_checks and self._pending_checks[0][0].is_completed():
            self._check_oldest()
        return lambda: _verify_checksums(work, checksums, error_message)

    def wait(self) -> None:
        """Wait for all pending comparisons, and raise `ConfigError` on a mismatch."""
        while self._pending_checks:
            self._check_oldest()

    def leave(self, error_message: str) -> None:
        """Keep joining the checksum all-reduces until all workers finish, so that peers still training do not hang."""
        self._is_training = False
        while self._any_worker_training:
            self.announce([], error_message)
            self.wait()

    def _check_oldest(self) -> None:
        work, max_checksums, error_message = self._pending_checks.popleft()
        _verify_checksums(work, max_checksums, error_message)
        self._any_worker_training = bool(max_checksums[-1])


def _verify_checksums(work: Any, max_checksums: Tensor, error_message: str) -> None:
    work.wait()
    edge_crc, negated_edge_crc, entry_sum, negated_entry_sum, _ = max_checksums.tolist()
    if edge_crc + negated_edge_crc or entry_sum + negated_entry_sum > _CHECKSUM_TOLERANCE:
        raise ConfigError(error_message)  # the launcher does not restart after a ConfigError, which would only recur
