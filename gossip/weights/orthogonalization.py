"""The Newton-Schulz iteration of `torch.optim.Muon`, for batches of matrices and in a dtype that suits the device.

torch processes one matrix at a time and always uses bfloat16, which most CPUs and older GPUs only emulate.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

__all__ = ["batch_by_shape", "iteration_dtype", "make_orthogonal", "orthogonalize", "split_batch"]

_A, _B, _C = 3.4445, -4.7750, 2.0315  # coefficients of Muon's quintic Newton-Schulz polynomial
_NEWTON_SCHULZ_STEPS = 5
_MIN_NORM = 1e-7
_MAX_NORM_RATIO = 2.0
_BATCH_ELEMENTS = 1 << 23
"""Maximum number of elements in a batch of matrices, because the iteration allocates several copies of the batch."""


def orthogonalize(matrices: Tensor) -> Tensor:
    """Approximately orthogonalize a batch [N, rows, columns] by pushing all singular values towards 1."""
    is_tall = matrices.shape[1] > matrices.shape[2]
    x = matrices.mT if is_tall else matrices  # transposing tall matrices makes x @ x.mT smaller
    x = x / torch.linalg.matrix_norm(x, keepdim=True).clamp(min=_MIN_NORM)
    for _ in range(_NEWTON_SCHULZ_STEPS):
        gram = x @ x.mT
        polynomial = torch.baddbmm(gram, gram, gram, beta=_B, alpha=_C)
        x = torch.baddbmm(x, polynomial, x, beta=_A)
    return x.mT if is_tall else x


def make_orthogonal(updates: Tensor) -> None:
    """Replace each update of a batch [N, rows, columns] in place with its rescaled orthogonal (polar) factor.

    The result's projection onto the update equals the update, unless its norm would be more than twice as large.
    """
    tiny = torch.finfo(updates.dtype).tiny
    norms = torch.linalg.matrix_norm(updates, keepdim=True)
    directions = updates.div_(norms.clamp(min=tiny))
    factors = orthogonalize(directions.to(iteration_dtype(updates.device))).to(updates.dtype)
    factors.div_(torch.linalg.matrix_norm(factors, keepdim=True).clamp(min=tiny))
    cosines = (factors * directions).sum((1, 2), keepdim=True)
    torch.mul(factors, norms / cosines.clamp(min=1 / _MAX_NORM_RATIO), out=updates)


def iteration_dtype(device: torch.device) -> torch.dtype:
    """Return bfloat16 on GPUs with native support, otherwise float32.

    CPUs always use float32, so that hosts with different CPU models compute the same update from the same gradient.
    """
    if device.type == "cuda" and torch.cuda.get_device_properties(device).major >= 8:
        return torch.bfloat16
    return torch.float32


def split_batch(matrices: Tensor) -> tuple[Tensor, ...]:
    """Split a batch [N, rows, columns] into views, because a single stack of experts can exceed the batch size."""
    return torch.split(matrices, max(1, _BATCH_ELEMENTS // max(1, matrices.shape[1:].numel())))


def batch_by_shape(matrices: Iterable[Tensor], max_elements: int = _BATCH_ELEMENTS) -> Iterator[list[Tensor]]:
    """Split matrices into batches of one shape and one device."""
    groups: defaultdict[tuple[torch.Size, torch.device], list[Tensor]] = defaultdict(list)
    for matrix in matrices:
        groups[matrix.shape, matrix.device].append(matrix)
    for (shape, _), group in groups.items():
        batch_size = max(1, min(max_elements, _BATCH_ELEMENTS) // max(1, shape.numel()))
        for start in range(0, len(group), batch_size):
            yield group[start : start + batch_size]
