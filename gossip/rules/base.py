"""`UpdateRule`, the base class for algorithms that customize a worker's gradients and weight averaging."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, ClassVar, NamedTuple, Protocol

import torch
from torch import Tensor

from gosgd.gossip.compression.base import Compressor

State = dict[str, Any]


class MixFunction(Protocol):
    """Averages a tensor with neighbouring workers. All workers must make the same calls, with equal shape and dtype."""

    def __call__(self, *tensors: Tensor, decode: Callable[..., Tensor] | None = None) -> Tensor:
        """Return a new tensor: the sum of all workers' tensors, weighted by this worker's row of the mixing matrix.

        With `decode`, the tensors are sent in encoded form, and each worker's `decode(*tensors)` is summed instead.
        Without it, `exchange.compress` applies to the calls in `exchange`.
        """

    def in_place(self, tensor: Tensor) -> Tensor:
        """Like `mix(tensor)`, but overwrite and return the contiguous tensor, which saves one copy."""

    def take_unsent(self, tensor: Tensor) -> Tensor:
        """Move the error feedback of the last `mix` call into the tensor, by adding it in place. Return the tensor."""

    @property
    def compressor(self) -> Compressor | None:
        """This block's instance of `exchange.compress`, for an `exchange` that encodes its messages itself."""

    @property
    def peers(self) -> list[int]:
        """The other ranks that this worker sends to in the current round, sorted."""

    def gather(self, tensor: Tensor | Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Return copies of the tensors of this worker and its in-neighbours, by ascending rank.

        Given `{rank: tensor}` for all `peers`, send each its own tensor, and return only the received ones.
        """


class Message(NamedTuple):
    """A GoSGD message, as `UpdateRule.merge` receives it.

    Attributes:
        weights: a flat copy [D] of the sender's parameters.
        sender: the sender's rank.
        staleness: the steps that the sender has taken since it sent the message.
        share: the default merge coefficient: the message's push-sum weight divided by the sum of the message's and
            the receiver's push-sum weights.
    """

    weights: Tensor
    sender: int
    staleness: int
    share: float


class UpdateRule:
    """An algorithm that adds state or compression to a mixing matrix, or changes how GoSGD merges messages.

    The method `matrix` calls `init`, `gradient`, `exchange` and `apply`, and `gosgd` calls `init`, `gradient` and
    `merge`.

    `weights` and `gradient` are flat copies [D] of the trainable parameters and their gradients, so a rule may keep,
    change or return them. The arguments of the constructor are the rule's options. The attributes are set before
    `init` is called.

    Attributes:
        rank: rank of this worker.
        workers: number of workers.
        step: zero-based index of the current optimizer step. In `exchange`, this is the step that just finished.
        lr: learning rate of that step, in the optimizer's first parameter group.
        tau: optimizer steps between weight exchanges (the option `exchange.tau` of the `matrix` method).
        shapes: parameter shapes by name, in the order of the flat vectors. The part of a parameter in a block is flat.
    """

    blockwise: ClassVar[bool] = False
    """Whether the rule can treat any slice of the weights as a model of its own. It can then stream and overlap."""
    needs_equal_start: ClassVar[bool] = False
    """Whether `init` must get the same weights on all workers. After step 0, it then gets their mean."""
    needs_constant_matrix: ClassVar[bool] = False
    """Whether the rule requires the same mixing matrix in every round. Time-varying topologies are then rejected."""
    needs_master_weights: ClassVar[bool] = False
    """Whether `matrix` passes 16-bit weights in float32, as error feedback needs. `exchange.compress` implies it."""
    gradient_needs_mix: ClassVar[bool] = False
    """Whether `gradient` calls `mix` to average with neighbours. GoSGD is asynchronous, so it rejects such a rule."""
    rank: int
    workers: int
    step: int
    lr: float
    tau: float
    shapes: dict[str, torch.Size]
    untrained: Collection[str] = ()
    """The names in `shapes` that no optimizer of a `loop` trains, such as an EMA. An outer optimizer must skip them."""

    def init(self, weights: Tensor) -> State:
        """Return the initial state: a dictionary of tensors and plain values, which is checkpointed."""
        return {}

    def gradient(self, gradient: Tensor, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        """Return the gradient for the optimizer. This is called in every step, after accumulation and clipping."""
        return gradient

    def exchange(self, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        """Combine the weights with the neighbours' and return the result. Called every `self.tau` optimizer steps."""
        return mix(weights)

    def apply(self, weights: Tensor, snapshot: Tensor, result: Tensor, state: State) -> Tensor:
        """Return a blockwise rule's new weights, `overlap_steps` after `exchange` turned `snapshot` into `result`."""
        return weights + (result - snapshot)

    def merge(self, weights: Tensor, message: Message, state: State) -> Tensor:
        """Merge a GoSGD message into the weights and return them. Not used for joining workers or the final average."""
        return weights.lerp(message.weights, message.share)
