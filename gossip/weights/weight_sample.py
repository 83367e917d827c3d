"""A random sample of the parameters, from which hosts estimate the consensus error without exchanging whole models."""

import torch
from torch import Tensor

from gosgd.gossip.weights.flat_parameters import FlatParameters

_STRIDE, _MIN_ELEMENTS, _MAX_ELEMENTS = 64, 1 << 14, 1 << 18
_SKETCH_SIZE = 256


def sample_stride(flat: FlatParameters) -> int:
    """Return the number of parameters per sampled one. It scales a sum over the sample to an unbiased estimate."""
    return _stride(flat.parameter_size)


def _stride(parameters: int) -> int:
    elements = min(max(parameters // _STRIDE, _MIN_ELEMENTS), _MAX_ELEMENTS)
    return max(1, -(-parameters // elements))


def sample_indices(parameters: int) -> Tensor:
    """Return one random index of every `sample_stride` consecutive parameters. All processes get the same ones."""
    stride = _stride(parameters)
    indices = torch.arange(0, parameters, stride, device="cpu")
    indices += torch.randint(stride, indices.shape, generator=torch.Generator().manual_seed(0), device="cpu")
    return indices[indices < parameters]


def count_sketch(sample: Tensor) -> Tensor:
    """Project a vector linearly to 256 numbers, which keeps squared distances with a standard deviation under 9%."""
    signs = torch.randint(2, sample.shape, generator=torch.Generator().manual_seed(1), device="cpu") * 2 - 1
    padded = torch.nn.functional.pad(sample * signs.to(sample), (0, -len(sample) % _SKETCH_SIZE))
    return padded.view(-1, _SKETCH_SIZE).sum(0)


def sample_weights(flat: FlatParameters) -> Tensor:
    """Return the weights at `sample_indices`, except padding."""
    indices = sample_indices(flat.parameter_size)
    return flat.vector[indices[~torch.isin(indices, flat.padding_indices())].to(flat.vector.device)]
