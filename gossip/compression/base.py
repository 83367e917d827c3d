"""The interface of compressors, and its in-place form, through which the exchange methods call them."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple, cast

import torch
from torch import Tensor

from gosgd.gossip.compression.arrays import Array
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.vector_copies import sum_of_squares

Tensors = tuple[Tensor, ...]


class Compressor(ABC):
    """Turns a flat vector of parameters into a smaller message, and back.

    Each block of the weights has its own instance. gosgd also calls a separate instance on the CPU before training, to
    learn the size of a message.
    """

    @abstractmethod
    def encode(self, vector: Tensor) -> Tensors:
        """Return the tensors to send for `vector` [D]. Their shapes and dtypes may depend on D, but not on values."""

    @abstractmethod
    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        """Return the vector [D] that `message` stands for. `like` is the receiver's own version of that vector."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint: by default, the attributes that are tensors."""
        return {name: value for name, value in vars(self).items() if isinstance(value, Tensor)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. Its tensors are on the device of the weights."""
        for name, value in state.items():
            current = getattr(self, name, None)
            setattr(self, name, value.to(current.device) if isinstance(current, Tensor) else value)


class TensorSpec(NamedTuple):
    """The shape and dtype of one tensor of a message."""

    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


class Placement(NamedTuple):
    """Where the vector of a compressor lies in the flat weights."""

    start: int
    tensor_sizes: tuple[int, ...]  # the elements that each of the model's tensors has in this vector
    dtype: torch.dtype

    @classmethod
    def of(cls, vector: Tensor) -> Placement:
        return cls(0, (len(vector),), vector.dtype)

    @property
    def numel(self) -> int:
        return sum(self.tensor_sizes)


@dataclass
class Workspace:
    """Holds what the compressors of a worker's blocks share: scratch memory and random numbers."""

    largest_block: Tensor
    seed: int | str = 0
    _objects: dict[object, object] = field(default_factory=dict)

    def shared[Shared](self, factory: Callable[[Tensor, int | str], Shared]) -> Shared:
        if factory not in self._objects:
            self._objects[factory] = factory(self.largest_block, self.seed)
        return cast(Shared, self._objects[factory])


class InPlaceCompressor(Compressor):
    """A compressor that writes straight into a message buffer, and merges without a decoded copy.

    Attributes:
        step_size: the fraction of a synchronous mixing step to take, if a full one would add too much noise.
        block_scale: how much larger GoSGD's blocks may be on a slow link, if messages are small but costly.
        widening: with `has_range`, multiplies the range of the next messages.
        distances: with `has_range`, the RMS distance from the peers for each group of values, shape [groups, 1].
        out_of_range: with `has_range`, which groups the last merge had to skip, shape [groups, 1].
    """

    memory_passes: ClassVar[int]
    """Memory traffic of writing and merging a message, in vector sizes. It is the assumed cost in simulated time."""
    needs_own_weights: ClassVar[bool] = True
    """Whether decoding may depend on the values of the receiver's vector."""
    has_range: ClassVar[bool] = False
    """Whether a message can be decoded only by a receiver whose vector is close to the sender's."""
    step_size = 1.0
    block_scale = 1
    widening = 1.0
    distances: Array
    out_of_range: Array
    _placement: Placement | None = None

    @abstractmethod
    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        """Describe the tensors of a message."""

    def scalable_bytes(self, placement: Placement) -> int:
        """Return the size of a message without headers and padding, which would not grow with the model."""
        return sum(spec.nbytes for spec in self.message_spec(placement))

    def bind(self, vector: Tensor, placement: Placement, workspace: Workspace) -> None:
        """Prepare for the vector that all later calls receive."""
        self._placement = placement

    def start_synchronous(self, vector: Tensor) -> None:
        """Prepare, after `bind`, for a method whose workers must decode the same values, and resume bitwise."""

    def reset(self, vector: Tensor) -> None:
        """Note that the vector was initialized, loaded or copied from a peer, rather than trained."""

    def reseed(self, seed: str) -> None:
        """Make the stochastic rounding of the next messages depend only on `seed`."""

    @abstractmethod
    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        """Fill the tensors of `message`."""

    def encode_and_measure(self, vector: Tensor, message: Tensors) -> Array:
        """Fill `message`, and return the vector's approximate sum of squares, which is finite only if the vector is."""
        self.encode_into(vector, message)
        return sum_of_squares(vector)

    @abstractmethod
    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        """Set vector <- (1 - weight) * vector + weight * decoded, and report their distance to `distances`."""

    def encode(self, vector: Tensor) -> Tensors:
        specs = self.message_spec(self._bind_on_first_use(vector))
        message = tuple(vector.new_empty(shape, dtype=dtype) for shape, dtype in specs)
        self.encode_into(vector.detach().contiguous(), message)
        return message

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        self._bind_on_first_use(like)
        decoded = like.detach().clone()
        self.merge(message, decoded, 1.0)
        return decoded

    def decode_own(self, message: Tensors, vector: Tensor) -> Tensor:
        """Return what the peers get from a message of `vector`, without taking it as a sign that they are close."""
        return self.decode(message, vector)

    def _bind_on_first_use(self, vector: Tensor) -> Placement:
        if self._placement is None or (self._placement.numel, self._placement.dtype) != (len(vector), vector.dtype):
            self.bind(vector, Placement.of(vector), Workspace(vector))
        assert self._placement is not None
        return self._placement


class RoundingCompressor(InPlaceCompressor):
    """A compressor whose error is relative to the weights, however close the workers are."""

    needs_own_weights = False

    @abstractmethod
    def squared_error(self, rows: Tensor) -> Tensor:
        """Return the expected sum of squared rounding errors for `rows` of 64 consecutive weights."""
