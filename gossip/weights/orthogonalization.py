"""The Newton-Schulz iteration of `torch.optim.Muon`, for batches of matrices and in a dtype that suits the device.

torch computes one matrix at a time and always in bfloat16, which most processors and older GPUs only emulate.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

__all__ = ["batches_of", "iteration_dtype", "orthogonalize"]

_A, _B, _C = 3.4445, -4.7750, 2.0315
_ITERATIONS = 5
_SMALLEST_NORM = 1e-7
_BATCH_ELEMENTS = 1 << 23
"""Limit of the elements in a batch of several matrices. The iteration needs memory for a few copies of a batch."""


def orthogonalize(matrices: Tensor) -> Tensor:
    """Move the singular values of each of the matrices [N, rows, columns] close to 1, and keep the singular vectors."""
    tall = matrices.shape[1] > matrices.shape[2]
    x = matrices.mT if tall else matrices  # so that the Gram matrix is the smaller one
    x = x / torch.linalg.matrix_norm(x, keepdim=True).clamp(min=_SMALLEST_NORM)
    for _ in range(_ITERATIONS):
        gram = x @ x.mT
        polynomial = torch.baddbmm(gram, gram, gram, beta=_B, alpha=_C)
        x = torch.baddbmm(x, polynomial, x, beta=_A)
    return x.mT if tall else x


def iteration_dtype(device: torch.device) -> torch.dtype:
    """bfloat16 on GPUs that have it, otherwise float32.

    All processors use float32, so that hosts with different processors compute the same update from the same gradient.
    """
    if device.type == "cuda" and torch.cuda.get_device_properties(device).major >= 8:
        return torch.bfloat16
    return torch.float32


def batches_of(matrices: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Split matrices into batches of one shape and one device."""
    alike: defaultdict[tuple[torch.Size, torch.device], list[Tensor]] = defaultdict(list)
    for matrix in matrices:
        alike[matrix.shape, matrix.device].append(matrix)
    for (shape, _), members in alike.items():
        size = max(1, _BATCH_ELEMENTS // max(1, shape.numel()))
        for start in range(0, len(members), size):
            yield members[start : start + size]
