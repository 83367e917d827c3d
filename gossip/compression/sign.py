"""Scaled sign compression."""

import torch
from torch import Tensor

from gosgd.gossip.compression.base import Compressor, Tensors


class Sign(Compressor):
    """Q(v) = mean(|v|) sign(v), which takes one bit for each value. 0 counts as positive."""

    def encode(self, vector: Tensor) -> Tensors:
        bits = torch.nn.functional.pad(vector >= 0, (0, -len(vector) % 8)).view(torch.uint8).view(8, -1)
        return (bits << _bit_shifts(bits)).sum(0, dtype=torch.uint8), vector.abs().mean()

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        packed_bits, scale = message
        bits = ((packed_bits >> _bit_shifts(packed_bits)) & 1).flatten()[: len(like)]
        return bits.to(scale.dtype).mul_(2 * scale).sub_(scale)


def _bit_shifts(reference: Tensor) -> Tensor:
    return torch.arange(8, dtype=torch.uint8, device=reference.device)[:, None]
