"""Round-to-nearest integer quantization, for updates."""

import torch
from torch import Tensor
from torch.nn import functional

from gosgd.gossip.compression.base import Compressor, Tensors

GROUP_SIZE = 128
"""Number of values that share a quantization scale."""


class Int4(Compressor):
    """Rounds each value to one of 15 levels, up to the largest magnitude in its group of 128."""

    def encode(self, vector: Tensor) -> Tensors:
        padded = functional.pad(vector.float(), (0, -len(vector) % GROUP_SIZE))
        return (quantize(padded.view(-1, GROUP_SIZE), bits=4),)

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        return dequantize(message[0], bits=4).flatten()[: len(like)].to(like.dtype)


def quantize(groups: Tensor, bits: int) -> Tensor:
    """Encode each float32 row as bytes: its scale, and its values rounded to the nearest multiple of that scale."""
    largest = 2 ** (bits - 1) - 1
    scales = (groups.abs().amax(1, keepdim=True) / largest).clamp_min(torch.finfo(torch.float32).tiny)
    levels = (groups / scales).round_().add_(largest)
    if bits == 4:
        low, high = levels.chunk(2, dim=1)
        levels = low.add(high, alpha=16)
    return torch.cat([scales.view(torch.uint8), levels.to(torch.uint8)], dim=1)


def dequantize(message: Tensor, bits: int) -> Tensor:
    scales, levels = message.tensor_split([torch.float32.itemsize], dim=1)
    if bits == 4:
        levels = torch.cat([levels & 15, levels >> 4], dim=1)
    largest: int = 2 ** (bits - 1) - 1
    return levels.float().sub_(largest).mul_(scales.view(torch.float32))
