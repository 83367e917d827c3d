"""The state that `balanced_sync` keeps identical on all workers: weights, buffers, optimizers and shared objects."""

from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.optimizer_state import load_in_place
from gosgd.gossip.weights.tensor_pieces import iter_chunks
from gosgd.utils.errors import UserError


class Stateful(Protocol):
    """An object with a state, such as a learning-rate scheduler or a `GradScaler`."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class TrainingState:
    """One worker's replica of the model, optimizer and user-registered state.

    Args:
        optimizers: the optimizers to keep in sync. The list is not copied, so the caller may append to it later.

    Attributes:
        objects: additional stateful objects that are sent to joining workers.
    """

    def __init__(self, flat: FlatParameters, modules: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> None:
        self._flat = flat
        self._modules = nn.ModuleList(modules)
        self._optimizers = optimizers
        self.objects: list[Stateful] = []
        # Order parameters as their gradients become ready: the model's in reverse, then those of regularizer modules.
        self._parameters = [p for module in modules for p in reversed([*module.parameters()])]
        self._buffers = flat.vector[flat.parameter_size :]
        self._synced_buffers = self._buffers.clone()

    def trained(self) -> list[Tensor]:
        """Return the tensors that currently require gradients, in the expected order of the backward pass."""
        optimizer_params = [
            p for optimizer in self._optimizers for group in optimizer.param_groups for p in group["params"]
        ]
        return [*{id(p): p for p in (*self._parameters, *optimizer_params) if p.requires_grad}.values()]

    def learning_rates(self) -> float:
        """Return the sum of all learning rates."""
        return sum(float(group.get("lr") or 0) for optimizer in self._optimizers for group in optimizer.param_groups)

    # ---- module buffers, which each worker's forward passes update differently

    def snapshot_buffers(self) -> None:
        """Snapshot the buffers at a point where they are identical on all workers."""
        self._synced_buffers.copy_(self._buffers)

    def restore_buffers(self) -> None:
        self._buffers.copy_(self._synced_buffers)
        self._flat.write_back(slice(self._flat.parameter_size, self._flat.dimension))

    def buffer_delta(self) -> Tensor:
        """Return the buffers' change since `snapshot_buffers`. Averaging values instead would round constant ones."""
        self._flat.check()
        return self._buffers.to(torch.promote_types(self._buffers.dtype, torch.float32)) - self._synced_buffers

    def apply_buffer_delta(self, delta: Tensor) -> None:
        """Replace the local buffer updates with the delta averaged over all workers."""
        self._synced_buffers += delta
        self.restore_buffers()

    # ---- state transfer to joining workers

    def state_dict(self) -> dict[str, Any]:
        """Return the state at the beginning of the step. The tensors are not copied."""
        self._flat.synchronize()
        return {
            "weights": self._flat.vector[: self._flat.parameter_size],
            "buffers": self._synced_buffers,
            "others": self._tensors_outside_vector(self._flat.constants()),
            "optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
            "objects": [obj.state_dict() for obj in self.objects],
        }

    def _tensors_outside_vector(self, constant_ids: set[int]) -> dict[str, Tensor]:
        """Return the tensors that were not flattened: integer buffers, frozen parameters and optimizer-only tensors."""
        tensors = {name: t for name, t in self._modules.state_dict(keep_vars=True).items() if isinstance(t, Tensor)}
        model_param_ids = {*map(id, self._parameters)}
        optimizer_params = [
            t for optimizer in self._optimizers for group in optimizer.param_groups for t in group["params"]
        ]
        tensors |= {f"stepped {index}": t for index, t in enumerate(optimizer_params) if id(t) not in model_param_ids}
        return {name: t for name, t in tensors.items() if id(t) not in constant_ids and not self._flat.exchanges(t)}

    def has_same_weights(self, state: dict[str, Any]) -> bool:
        pairs = zip(
            iter_chunks(self._flat.vector[: self._flat.parameter_size]), iter_chunks(state["weights"]), strict=True
        )
        return all(torch.equal(local.cpu(), received) for local, received in pairs)

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load another worker's state. Raise `UserError` if it has a different number of optimizers or objects."""
        for name, local_objects in (("optimizers", self._optimizers), ("objects", self.objects)):
            if len(state[name]) != len(local_objects):
                raise UserError(
                    f"got {len(local_objects)} shared {name} on this worker, expected {len(state[name])} as on the"
                    " other workers; make the same exchange.share() calls on every worker, before the first forward"
                    " pass"
                )
        self._flat.check()
        self._flat.vector[: self._flat.parameter_size].copy_(state["weights"])
        self._synced_buffers.copy_(state["buffers"])
        self._buffers.copy_(self._synced_buffers)
        self._flat.write_back()
        for name, tensor in self._tensors_outside_vector(set()).items():
            if name in state["others"]:
                tensor.copy_(state["others"][name])
        for obj, obj_state in zip(
            [*self._optimizers, *self.objects], state["optimizers"] + state["objects"], strict=True
        ):
            load_in_place(obj, obj_state)
