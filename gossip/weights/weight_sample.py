"""A random sample of the parameters, from which hosts estimate the consensus error without exchanging whole models."""

from __future__ import annotations

import torch
from torch import Tensor

from gosgd.gossip.weights.flat_parameters import FlatParameters

_STRIDE, _MIN_ELEMENTS, _MAX_ELEMENTS = 64, 1 << 14, 1 << 18


def sample_stride(flat: FlatParameters) -> int:
    """Return the number of parameters per sampled one. It scales a sum over the sample to an unbiased estimate."""
    elements = min(max(flat.parameter_size // _STRIDE, _MIN_ELEMENTS), _MAX_ELEMENTS)
    return max(1, -(-flat.parameter_size // elements))


def sample_weights(flat: FlatParameters) -> Tensor:
    """Return one random element of every `sample_stride` consecutive parameters, at the same indices on all workers."""
    stride = sample_stride(flat)
    indices = torch.arange(0, flat.parameter_size, stride, device="cpu")
    indices += torch.randint(stride, indices.shape, generator=torch.Generator().manual_seed(0), device="cpu")
    indices = indices[(indices < flat.parameter_size) & ~torch.isin(indices, flat.padding_indices())]
    return flat.vector[indices.to(flat.vector.device)]
