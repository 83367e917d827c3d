"""All that must be equal on the workers of `balanced_sync`: weights, buffers, optimizers and the like."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.tensor_pieces import pieces
from gosgd.utils.errors import UserError


class Stateful(Protocol):
    """An object with a state, such as a learning-rate scheduler or a `GradScaler`."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class TrainingState:
    """The state of one worker.

    Args:
        optimizers: a list that the caller may extend later.

    Attributes:
        objects: further objects whose state a joining worker receives.
    """

    def __init__(self, flat: FlatParameters, modules: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> None:
        self._flat = flat
        self._modules = nn.ModuleList(modules)
        self._optimizers = optimizers
        self.objects: list[Stateful] = []
        # The backward pass reaches the last layers first. Regularizers get their gradients all along the way.
        self._parameters = [one for module in modules for one in reversed([*module.parameters()])]
        self._buffers = flat.vector[flat.parameter_size :]
        self._agreed_buffers = self._buffers.clone()

    def trained(self) -> list[Tensor]:
        """Return the tensors that get gradients now, in the order in which they are expected to."""
        stepped = [one for optimizer in self._optimizers for group in optimizer.param_groups for one in group["params"]]
        return [*{id(one): one for one in (*self._parameters, *stepped) if one.requires_grad}.values()]

    def learning_rates(self) -> float:
        """Return the sum of all learning rates."""
        return sum(float(group.get("lr") or 0) for optimizer in self._optimizers for group in optimizer.param_groups)

    # ---- buffers, which each worker's forward passes change in their own way

    def note_buffers(self) -> None:
        """Take note that all workers have the present buffers."""
        self._agreed_buffers.copy_(self._buffers)

    def restore_buffers(self) -> None:
        """Undo the changes since `note_buffers`."""
        self._buffers.copy_(self._agreed_buffers)
        self._flat.write_back(slice(self._flat.parameter_size, self._flat.dimension))

    def change_of_buffers(self) -> Tensor:
        """Return the changes since `note_buffers`. Unlike the values, their mean leaves a constant buffer exact."""
        self._flat.check()
        return self._buffers.to(torch.promote_types(self._buffers.dtype, torch.float32)) - self._agreed_buffers

    def change_buffers(self, change: Tensor) -> None:
        """Replace this worker's changes by those of all."""
        self._agreed_buffers += change
        self.restore_buffers()

    # ---- for a worker that joins

    def state_dict(self) -> dict[str, Any]:
        """Return the state at the beginning of the step. The tensors are not copied."""
        self._flat.synchronize()
        return {
            "weights": self._flat.vector[: self._flat.parameter_size],
            "buffers": self._agreed_buffers,
            "others": self._outside_vector(self._flat.constants()),
            "optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
            "objects": [one.state_dict() for one in self.objects],
        }

    def _outside_vector(self, constants: set[int]) -> dict[str, Tensor]:
        """Return counters, parameters that were frozen at first, and tensors that only an optimizer has."""
        named = {name: one for name, one in self._modules.state_dict(keep_vars=True).items() if isinstance(one, Tensor)}
        known = {*map(id, self._parameters)}
        stepped = [one for optimizer in self._optimizers for group in optimizer.param_groups for one in group["params"]]
        named |= {f"stepped {index}": one for index, one in enumerate(stepped) if id(one) not in known}
        return {name: one for name, one in named.items() if id(one) not in constants and not self._flat.exchanges(one)}

    def has_weights_of(self, state: dict[str, Any]) -> bool:
        """Return whether the state of another worker has the same weights."""
        pairs = zip(pieces(self._flat.vector[: self._flat.parameter_size]), pieces(state["weights"]), strict=True)
        return all(torch.equal(own.cpu(), theirs) for own, theirs in pairs)

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take the state of another worker.

        Raises:
            UserError: that worker has other optimizers or objects.
        """
        for name, own in (("optimizers", self._optimizers), ("objects", self.objects)):
            if len(state[name]) != len(own):
                raise UserError(
                    f"got {len(own)} shared {name} on this worker, expected {len(state[name])} as on the other workers;"
                    " make the same exchange.share() calls on every worker, before the first forward pass"
                )
        self._flat.check()
        self._flat.vector[: self._flat.parameter_size].copy_(state["weights"])
        self._agreed_buffers.copy_(state["buffers"])
        self._buffers.copy_(self._agreed_buffers)
        self._flat.write_back()
        for name, tensor in self._outside_vector(set()).items():
            if name in state["others"]:
                tensor.copy_(state["others"][name])
        for own_one, its_state in zip(
            [*self._optimizers, *self.objects], state["optimizers"] + state["objects"], strict=True
        ):
            own_one.load_state_dict(its_state)
