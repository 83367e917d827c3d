"""Applies `exchange.compress` to the `mix` calls of one block, and keeps their compressors and error feedback."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.compression.base import Compressor, Placement
from gosgd.gossip.compression.int4 import GROUP_SIZE
from gosgd.gossip.schedules.compressed_mixing import (
    CompressedMixing,
    CompressionContext,
    NeighbourMixing,
    UpdateMean,
    choose_mixing,
)
from gosgd.utils.errors import ConfigError
from gosgd.utils.private_random import preserve_random_state

_SAMPLE_SIZE = 1024


class BlockCompression:
    """Holds the compressors and the error feedback of one block.

    The n-th `mix` call of an exchange continues the state of the n-th call of the previous one.

    Args:
        weights: the block's initial parameters, whose tensors have the `tensor_sizes`.
        of_weights: whether gosgd mixes the weights, because the rule has no `exchange` of its own.

    Attributes:
        was_used: whether the rule has compressed anything.
    """

    def __init__(
        self, context: CompressionContext, weights: Tensor, tensor_sizes: Sequence[int], of_weights: bool
    ) -> None:
        self.compression = context.compression
        self.was_used = False
        self._context = context
        self._tensor_sizes = tensor_sizes
        self._of_weights = of_weights
        self._numel, self._device = len(weights), weights.device
        self._seed, self._calls = "", 0
        self._mixings: dict[str, tuple[str, CompressedMixing]] = {}  # by call and algorithm, with the vector's type
        self._saved: dict[str, Any] = {}  # restored states of the calls that have not been made yet
        self._weight_sample = _sample(weights).clone()
        with preserve_random_state():
            self._compressor = self.compression.create(weights)
        if self._compressor.has_range:  # it chooses its first range from the distance to these weights
            complete = Mix.uniform(context.workers)
            for algorithm in (NeighbourMixing, choose_mixing(complete, self.compression, of_weights)):
                self._mixing(algorithm, weights)
        elif not of_weights:
            self._compressor.bind(weights, Placement.of(weights), context.workspace(weights))

    def begin_exchange(self, seed: str) -> None:
        self._seed, self._calls = seed, 0
        if not self._of_weights:
            self._compressor.reseed(f"{seed} {self._context.rank}")

    def compressor(self) -> Compressor:
        """Return a compressor of the whole block, for a rule that encodes its messages itself."""
        self.was_used = True
        return self._compressor

    def applies_to(self, vector: Tensor) -> bool:
        """Return False for a few numbers such as a norm or a count, which are not worth compressing."""
        return len(vector) >= min(GROUP_SIZE, self._numel)

    def mix(self, op: Mix, vector: Tensor) -> None:
        mixing = self._mixing(choose_mixing(op, self.compression, self._of_weights), vector)
        mixing.mix(op, vector, f"{self._seed} {self._calls}")
        self._calls += 1
        self.was_used = True

    def take_unsent(self, vector: Tensor) -> None:
        """Move the error feedback of the last call into `vector`. Only the mean of all workers has any."""
        _, mixing = self._mixings.get(f"{self._calls - 1} {UpdateMean.name}", ("", None))
        if isinstance(mixing, UpdateMean):
            mixing.take_error(vector)

    def _mixing(self, algorithm: type[CompressedMixing], vector: Tensor) -> CompressedMixing:
        key, vector_type = f"{self._calls} {algorithm.name}", f"{len(vector)} {vector.dtype}"
        if key not in self._mixings or self._mixings[key][0] != vector_type:
            if key not in self._saved:
                self._check_is_update(vector)
            sizes = self._tensor_sizes if self._of_weights else [len(vector)]
            self._mixings[key] = vector_type, algorithm(self._context, vector, sizes)
        mixing = self._mixings[key][1]
        saved_type, state = self._saved.pop(key, ("", None))
        if saved_type.startswith(f"{len(vector)} "):  # the dtype differs if it was saved without master weights
            mixing.load_state_dict(_copy_to(state, self._device), vector)
        return mixing

    def _check_is_update(self, vector: Tensor) -> None:
        """Reject a coarse compressor for a vector that is nearly the initial weights."""
        if self.compression.suits_weights or len(vector) != self._numel or len(vector) < GROUP_SIZE:
            return
        weights, values = (sample.double().cpu().numpy() for sample in (self._weight_sample, _sample(vector)))
        if np.linalg.norm(values - weights) < np.linalg.norm(weights - weights.mean()) / 2:
            raise ConfigError(
                f"rule: got mix(weights) with compress={self.compression.name}, which would destroy them, expected a"
                " difference such as mix(weights - state['x']); or use int8 or a 16-bit format"
            )

    def live_state(self) -> dict[str, Any]:
        """Return the state without copying its tensors."""
        calls = {key: (vector_type, mixing.state_dict()) for key, (vector_type, mixing) in self._mixings.items()}
        own = {} if self._of_weights else self._compressor.state_dict()
        return {"name": self.compression.name, "calls": calls | self._saved, "compressor": own}

    def state_dict(self) -> dict[str, Any]:
        return _copy_to(self.live_state(), "cpu")

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved = _copy_to(state["calls"], "cpu")
        if not self._of_weights:
            self._mixings.clear()
            self._compressor.load_state_dict(_copy_to(state["compressor"], self._device))


def _sample(vector: Tensor) -> Tensor:
    return vector[:: max(1, len(vector) // _SAMPLE_SIZE)]


def _copy_to(state: dict[str, Any], device: torch.device | str) -> dict[str, Any]:
    copied: dict[str, Any] = tree_map_only(Tensor, lambda tensor: tensor.to(device, copy=True), state)
    return copied
