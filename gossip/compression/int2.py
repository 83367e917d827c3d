"""Two-bit quantization of updates, after a rotation that makes them Gaussian."""

import hashlib
from functools import cache

import torch
from torch import Tensor
from torch.nn import functional

from gosgd.gossip.compression.base import Compressor, Tensors
from gosgd.gossip.compression.int4 import GROUP_SIZE
from gosgd.gossip.compression.rotated_sign import hadamard


class Int2(Compressor):
    """Rotates each group of 128 values, and rounds it to -3, -1, 1 or 3 times its least-squares scale.

    The squared error is about 12% of the squared norm, also with outliers, and never above it, as error feedback needs.
    """

    def encode(self, vector: Tensor) -> Tensors:
        groups = functional.pad(vector.float(), (0, -len(vector) % GROUP_SIZE)).view(-1, GROUP_SIZE)
        rotated = groups @ rotation(vector.device)
        # The best step for a Gaussian is its standard deviation, which the unscaled rotation makes the group's norm.
        steps = torch.linalg.vector_norm(groups, dim=1, keepdim=True).clamp_min_(torch.finfo(torch.float32).tiny)
        levels = (rotated / steps).floor_().clamp_(-2, 1).add_(0.5)
        scales = rotated.mul_(levels).sum(1, keepdim=True) / levels.square().sum(1, keepdim=True) / GROUP_SIZE
        first, second, third, fourth = levels.add_(1.5).chunk(4, dim=1)
        packed = first.add(second, alpha=4).add_(third, alpha=16).add_(fourth, alpha=64)
        return scales.bfloat16(), packed.to(torch.uint8)

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        scales, packed = message
        shifts = torch.arange(0, 8, 2, dtype=torch.uint8, device=packed.device)[:, None]
        levels = ((packed[:, None] >> shifts) & 3).flatten(1).float().sub_(1.5)
        # This product is exact even in TF32, so all workers get the same bits.
        groups = levels @ rotation(packed.device).T
        return groups.mul_(scales).flatten()[: len(like)].to(like.dtype)


@cache
def rotation(device: torch.device) -> Tensor:
    """Return a Hadamard matrix with random signs, without which a constant group would become one outlier."""
    signs = [[1.0 - 2 * (byte & 1)] for byte in hashlib.shake_128(b"gosgd").digest(GROUP_SIZE)]
    return (torch.tensor(signs, dtype=torch.float32, device="cpu") * hadamard(GROUP_SIZE)).to(device)
