"""Operations on large tensors that need only a few megabytes of temporary memory.

Many torch operations allocate input-sized temporaries: `sum(dtype=)` converts its whole input, `isfinite` and `abs`
return full-size results, and `reshape` copies non-contiguous tensors. This module applies them chunk by chunk.
"""

import hashlib
from collections.abc import Iterator

import torch
from torch import Tensor

_CHUNK_NUMEL = 1 << 20
_INT_DTYPE_BY_SIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def iter_chunks(tensor: Tensor) -> Iterator[Tensor]:
    """Yield views of at most 2^20 elements that cover a tensor in row-major order. The split depends only on shape."""
    if tensor.numel() <= _CHUNK_NUMEL:
        yield tensor
    elif rows_per_chunk := _CHUNK_NUMEL // tensor.shape[1:].numel():
        yield from (tensor[start : start + rows_per_chunk] for start in range(0, len(tensor), rows_per_chunk))
    else:
        for row in range(len(tensor)):
            yield from iter_chunks(tensor[row])


def as_integers(tensor: Tensor) -> Tensor:
    """Reinterpret a tensor's bits as integers, because dtypes such as float8 support few operations.

    The result is a view, unless the tensor is lazily conjugated or negated, or is complex128 and not contiguous.
    """
    tensor = tensor.detach().resolve_conj().resolve_neg()
    if tensor.element_size() in _INT_DTYPE_BY_SIZE:
        return tensor.view(_INT_DTYPE_BY_SIZE[tensor.element_size()])
    return tensor.contiguous().view(-1).view(torch.uint8)


def checksum(tensor: Tensor) -> Tensor:
    """Sum the elements' bit patterns as integers. Do not change the formula, because checkpoints depend on it."""
    total = torch.zeros((), dtype=torch.int64, device=tensor.device)
    for chunk in iter_chunks(tensor):  # accumulate in place, because a list of partial sums would fragment memory
        total += as_integers(chunk).sum(dtype=torch.int64)
    return total


def digest(tensor: Tensor) -> int:
    """Return a 63-bit hash of a tensor's bits, which is computed on its device and is the same on all devices.

    Unlike `checksum`, it multiplies each element by a random number, so that swaps and opposite changes do not cancel.
    """
    word_dtype = _INT_DTYPE_BY_SIZE[min(4, tensor.element_size())]  # high bits of longer words would be shifted out
    words = as_integers(tensor).contiguous().view(-1).view(word_dtype)
    generator = torch.Generator().manual_seed(0)
    factors = torch.randint(1 << 62, (min(len(words), _CHUNK_NUMEL),), generator=generator, device="cpu")
    factors = factors.to(tensor.device)
    chunks = [*iter_chunks(words)]
    sums = factors.new_empty(len(chunks))
    for index, chunk in enumerate(chunks):
        sums[index] = chunk.long().mul_(factors[: len(chunk)]).sum()
    description = repr((tensor.dtype, tuple(tensor.shape), sums.tolist()))
    return int.from_bytes(hashlib.sha256(description.encode()).digest()[:8], "little") >> 1


def largest_magnitude(tensor: Tensor) -> Tensor:
    """Return the largest absolute value of a real tensor that is not empty; NaN if an element is NaN."""
    return torch.stack([extremum for chunk in iter_chunks(tensor) for extremum in torch.aminmax(chunk)]).abs().max()


def all_finite(tensor: Tensor) -> bool:
    """Return whether all elements of a real tensor are finite, with a single device synchronization."""
    return not tensor.numel() or bool(largest_magnitude(tensor).isfinite())
