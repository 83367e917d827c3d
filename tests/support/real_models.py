"""Models with masks, tied weights, extra state and buffers of every dtype."""

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional


class Attention(nn.Module):
    """Causal self-attention with a buffer that contains -inf.

    Args:
        persistent: whether the mask is in the state dict.
    """

    def __init__(self, width: int, length: int, persistent: bool) -> None:
        super().__init__()
        self.project, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        mask = torch.full((length, length), -math.inf).triu(1)
        self.register_buffer("mask", mask, persistent=persistent)

    def forward(self, x: Tensor) -> Tensor:
        """Map inputs [N, length, width] to outputs of the same shape."""
        q, k, v = self.project(x).chunk(3, -1)
        scores = q @ k.transpose(1, 2) / math.sqrt(q.shape[-1]) + self.mask
        return self.out(scores.softmax(-1) @ v)


class CausalTransformer(nn.Module):
    """Small language model with tied input and output weights; one mask is persistent, the other is not."""

    def __init__(self, tokens: int = 11, width: int = 16, length: int = 8) -> None:
        super().__init__()
        self.embed = nn.Embedding(tokens, width)
        self.register_buffer("positions", torch.randn(length, width))
        self.layers = nn.ModuleList(Attention(width, length, persistent) for persistent in (True, False))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, tokens, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, tokens: Tensor) -> Tensor:
        """Map tokens [N, length] to logits [N, length, vocabulary size]."""
        x = self.embed(tokens) + self.positions
        for layer in self.layers:
            x = x + layer(x)
        return self.head(self.norm(x))  # type: ignore[no-any-return]

    def loss(self, tokens: Tensor) -> Tensor:
        """Return the mean next-token cross-entropy for tokens of shape [N, length + 1]."""
        return functional.cross_entropy(self(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:])


class Everything(nn.Module):
    """A classifier whose state dict has every kind of entry, such as integer and complex buffers and extra state."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.first, self.second = nn.LazyLinear(16), nn.Linear(16, 16)
        self.tied = nn.Linear(16, 16)
        self.tied.weight = self.second.weight
        self.frozen = nn.Linear(16, 16).requires_grad_(False)
        self.norm, self.head = nn.BatchNorm1d(16), nn.Linear(16, classes)
        self.register_buffer("turns", torch.zeros(3, dtype=torch.complex64))
        self.register_buffer("wide", torch.zeros(2, dtype=torch.complex128))
        self.register_buffer("count", torch.tensor(0))
        self.seen: dict[str, Any] = {"batches": 0, "names": {"a"}}

    def forward(self, x: Tensor) -> Tensor:
        """Map inputs [N, ...] to logits [N, classes]."""
        if self.training:
            self.seen["batches"] += 1
            self.count += 1
            self.turns += 1j
            self.wide += 1j
        x = self.second(self.first(x.flatten(1)).relu()).relu()
        return self.head(self.norm(self.frozen(self.tied(x)).relu()))  # type: ignore[no-any-return]

    def get_extra_state(self) -> dict[str, Any]:
        """Return a dictionary, so that the state dict has an entry that is not a tensor."""
        return self.seen

    def set_extra_state(self, state: dict[str, Any]) -> None:
        """Restore the result of `get_extra_state`."""
        self.seen = state
