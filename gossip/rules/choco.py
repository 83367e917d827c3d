"""CHOCO-SGD with sign compression and with top-k sparsification."""

from abc import ABC, abstractmethod
from typing import Literal

import torch
from torch import Tensor

from gosgd.gossip.compression.base import Compressor
from gosgd.gossip.compression.sign import Sign
from gosgd.gossip.compression.topk import TopK
from gosgd.gossip.rules.base import MixFunction, State, UpdateRule

InitialEstimate = Literal["zero", "weights"]


class Choco(UpdateRule, ABC):
    """Compressed gossip with compressor Q and mixing matrix K. `public` is the neighbours' estimate of the weights x.

        q = Q(x - public)
        public <- public + q
        x <- x + gamma (K public - public)

    Only q is sent. K public is kept as the running sum of K q, which is why K must not change. `exchange.compress`
    replaces a subclass's Q.

    Koloskova, Stich and Jaggi 2019, Decentralized stochastic optimization and gossip algorithms with compressed
    communication.

    Args:
        gamma: consensus step size. Stronger compression needs a smaller one.
        start: the initial public copy: `zero` as in the paper, or the initial `weights`. Use `weights` for fine-tuning,
            where the error of compressing the weights themselves is far larger than the updates.
    """

    blockwise = True
    needs_constant_matrix = True
    needs_master_weights = True
    start: InitialEstimate = "zero"

    def __init__(self, gamma: float = 0.4, start: InitialEstimate = "zero") -> None:
        if not 0 < gamma <= 1:
            raise ValueError(f"got gamma={gamma}, expected above 0 and at most 1")
        if start not in ("zero", "weights"):
            raise ValueError(f"got start={start!r}, expected zero or weights")
        self.gamma = gamma
        self.start = start

    def init(self, weights: Tensor) -> State:
        self.size = len(weights)
        if self.start == "zero":
            return {"public": torch.zeros_like(weights), "mixed": torch.zeros_like(weights)}
        # "mixed" is the neighbourhood average of "public". Only at step 0, with equal weights, is it known locally.
        weights_are_equal = getattr(self, "step", 0) == 0
        return {"public": weights.clone(), "mixed": weights.clone() if weights_are_equal else None}

    def exchange(self, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        compressor: Compressor | None = getattr(mix, "compressor", None)  # a subclass may wrap `mix` in a function
        if state["mixed"] is None:  # an error here would never be corrected, and `decode` avoids the compressor
            state["mixed"] = mix(state["public"], decode=torch.clone) if compressor else mix(state["public"])

        def decode(*message: Tensor) -> Tensor:
            if compressor is None:
                return self.decode(*message)
            return compressor.decode(message, weights.new_zeros(1).expand_as(weights))

        message = (compressor or self).encode(weights - state["public"])
        state["public"] += decode(*message)
        state["mixed"] += mix(*message, decode=decode)
        return weights.add_(state["mixed"] - state["public"], alpha=self.gamma)

    @abstractmethod
    def encode(self, vector: Tensor) -> tuple[Tensor, ...]:
        """Compress `vector` into the tensors that are sent."""

    @abstractmethod
    def decode(self, *message: Tensor) -> Tensor:
        """Decompress the tensors from `encode` into a flat vector."""


class ChocoSign(Choco):
    """CHOCO-SGD with Q(v) = mean(|v|) sign(v), which takes one bit for each weight. 0 counts as positive."""

    def encode(self, vector: Tensor) -> tuple[Tensor, ...]:
        return Sign().encode(vector)

    def decode(self, *message: Tensor) -> Tensor:
        return Sign().decode(message, like=torch.empty(self.size, device="meta"))


class ChocoTopK(Choco):
    """CHOCO-SGD that sends the `fraction` of the entries with the largest magnitudes, and their indices."""

    def __init__(self, gamma: float = 0.04, fraction: float = 0.01, start: InitialEstimate = "zero") -> None:
        super().__init__(gamma, start)
        self.fraction = TopK(fraction).fraction

    def encode(self, vector: Tensor) -> tuple[Tensor, ...]:
        return TopK(self.fraction).encode(vector)

    def decode(self, *message: Tensor) -> Tensor:
        return TopK(self.fraction).decode(message, like=torch.empty(self.size, device="meta"))
