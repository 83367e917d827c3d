"""Gives a user's compressor the in-place interface, and checks everything that it returns."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gosgd.configs.user_code_location import format_user_error
from gosgd.gossip.compression.base import Compressor, InPlaceCompressor, Placement, Tensors, TensorSpec
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.vector_copies import lerp_or_copy
from gosgd.utils.errors import ConfigError
from gosgd.utils.private_random import preserve_random_state

_MAX_TRIAL_NUMEL = 2**22
"""A larger trial call takes longer than importing torch's meta kernels."""


def _describe(value: object) -> str:
    if isinstance(value, tuple | list):
        return f"({', '.join(map(_describe, value))})"
    if isinstance(value, Tensor):
        sparse = "" if value.layout == torch.strided else "sparse "
        return f"{sparse}{str(value.dtype).removeprefix('torch.')}{list(value.shape)}"
    return "None" if value is None else type(value).__name__


def _specs(message: Tensors) -> tuple[TensorSpec, ...]:
    return tuple(TensorSpec(tuple(tensor.shape), tensor.dtype) for tensor in message)


class CheckedCompressor(InPlaceCompressor):
    """Passes only copies to the user's code, which thus cannot alter the weights or a message that other peers read.

    Args:
        create: returns a new instance of the user's compressor.
    """

    memory_passes = 16  # the copies and the merge, and a guess for the user's code

    def __init__(self, create: Callable[[], Compressor]) -> None:
        self._create = create
        self._compressor = create()
        self._name = f"compressor {type(self._compressor).__name__}"
        self._known_specs: dict[tuple[int, torch.dtype], tuple[TensorSpec, ...]] = {}

    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        key = placement.numel, placement.dtype
        if key not in self._known_specs:
            with preserve_random_state():
                trial = CheckedCompressor(self._create)
                generator = torch.Generator().manual_seed(0)
                vector = torch.randn(placement.numel, dtype=placement.dtype, generator=generator, device="cpu")
                message = trial.encode(vector)
                trial.decode(message, vector)
            self._known_specs[key] = _specs(message)
        return self._known_specs[key]

    def _call(self, hook: str, numel: int, *arguments: object) -> Any:
        try:
            with torch.no_grad():
                return getattr(self._compressor, hook)(*arguments)
        except torch.OutOfMemoryError:
            raise
        except Exception as error:
            raise ConfigError(f"{self._name}: {hook} failed on {numel:,} values: {format_user_error(error)}") from error

    def encode(self, vector: Tensor) -> Tensors:
        message = self._call("encode", len(vector), vector.clone())
        if not isinstance(message, tuple | list) or not all(
            isinstance(tensor, Tensor) and tensor.layout == torch.strided for tensor in message
        ):
            raise ConfigError(
                f"{self._name}: got {_describe(message)} from encode, expected a tuple of dense tensors, such as"
                " (vector.half(),)"
            )
        return tuple(message)

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        decoded = self._call("decode", len(like), tuple(tensor.clone() for tensor in message), like.clone())
        if not isinstance(decoded, Tensor) or decoded.shape != like.shape or not decoded.is_floating_point():
            raise ConfigError(
                f"{self._name}: got {_describe(decoded)} from decode, expected {_describe(like)}; return a tensor with"
                " the shape and dtype of `like`"
            )
        return decoded.to(like)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        encoded = self.encode(vector)
        if _specs(encoded) != _specs(message):
            raise ConfigError(
                f"{self._name}: got {_describe(encoded)} from encode, expected {_describe(message)} as in its first"
                " call; let shapes and dtypes depend only on the length of the vector"
            )
        for target, tensor in zip(message, encoded, strict=True):
            target.copy_(tensor)

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        decoded = self.decode(message, vector)
        if distances is not None:
            distances.observe(vector, decoded.contiguous())
        lerp_or_copy(vector, decoded, weight)

    def state_dict(self) -> dict[str, Any]:
        return self._compressor.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._compressor.load_state_dict(state)


class TrustedCompressor(CheckedCompressor):
    """Wraps a built-in compressor. It changes no argument, so copies would only cost memory and kernel launches."""

    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        if placement.numel <= _MAX_TRIAL_NUMEL:
            return super().message_spec(placement)
        return _specs(self.encode(torch.empty(placement.numel, dtype=placement.dtype, device="meta")))

    def encode(self, vector: Tensor) -> Tensors:
        return self._compressor.encode(vector)

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        return self._compressor.decode(message, like).to(like)
