"""Finds tensors that change during training but are not in `FlatParameters`, such as layers unfrozen later."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import local_part
from gosgd.gossip.weights.tensor_pieces import as_integers, iter_chunks

REASON_UNFROZEN = "was frozen or did not exist at the start"
REASON_MODIFIED = "is frozen, but the script changes it"
REASON_OUTSIDE_MODEL = "is trained, but outside the exchanged modules"
OPTIMIZER_COPY = "is a copy of the weights that the optimizer keeps"

_SAMPLE_SIZE = 64
"""Number of elements sampled from a frozen parameter to detect whether it has changed."""
_COPY_RTOL = 0.5
"""An optimizer state counts as a copy of the weights if its relative L2 distance from them is below this value."""


class AddedTensor(NamedTuple):
    """A parameter or optimizer state that was not among the exchanged weights when training started.

    Attributes:
        name: identifies the tensor across workers.
        find: looks up the tensor on each use, because an optimizer may replace or remove it.
        reason: text that explains why the tensor needs exchanging; empty for a frozen, unchanged parameter.
    """

    name: str
    find: Callable[[], Tensor | None]
    reason: str


class AddedTensorFinder:
    """Finds parameters and optimizer-held weight copies that `FlatParameters` does not cover."""

    def __init__(self, flat: FlatParameters, modules: Sequence[nn.Module]) -> None:
        self.flat = flat
        self._modules = modules
        self._initial_samples: dict[str, Tensor] = {}
        self._modified_names: set[str] = set()
        self._is_weight_copy: dict[tuple[int, str], bool] = {}
        self.optimizers: list[Optimizer] = []

    def search(self, compare_values: bool) -> list[AddedTensor]:
        """Return the floating-point tensors that are not in `FlatParameters` but could drift apart between workers.

        Args:
            compare_values: whether to check frozen parameters for changes, which synchronizes the device.
        """
        self.flat.reshard()
        local_ids = self.flat.local_ids()
        names_by_id: dict[int, str] = {}
        added_tensors = []
        for index, module in enumerate(self._modules):
            for name, parameter in module.named_parameters(prefix=f"module {index}" if index else ""):
                if id(parameter) in names_by_id or id(parameter) in local_ids:
                    continue
                names_by_id[id(parameter)] = name
                if not self.flat.exchanges(parameter) and _is_dense_float(parameter):
                    reason = self._exchange_reason(name, parameter, compare_values)
                    added_tensors.append(AddedTensor(name, partial(_identity, parameter), reason))
        for index, optimizer in enumerate(self.optimizers):
            optimizer_params = [tensor for group in optimizer.param_groups for tensor in group["params"]]
            for position, tensor in enumerate(optimizer_params):
                if (
                    id(tensor) not in names_by_id
                    and id(tensor) not in local_ids
                    and _is_dense_float(local_part(tensor))
                ):
                    names_by_id[id(tensor)] = f"tensor {position} of optimizer {index}"
                    added_tensors.append(
                        AddedTensor(names_by_id[id(tensor)], partial(_identity, tensor), REASON_OUTSIDE_MODEL)
                    )
        return [*added_tensors, *self._find_weight_copies(names_by_id)]

    def buffers_of_other_dtypes(self) -> Iterator[AddedTensor]:
        """Yield the model's saved floating-point buffers that do not fit into the flat vector."""
        model, local_ids = self._modules[0], self.flat.local_ids()
        for name, buffer in model.named_buffers():
            is_apart = (
                _is_dense_float(buffer) and buffer.dtype != self.flat.vector.dtype and id(buffer) not in local_ids
            )
            owner, _, key = name.rpartition(".")
            if is_apart and key in model.get_submodule(owner).state_dict(keep_vars=True):
                yield AddedTensor(name, partial(_identity, buffer), REASON_MODIFIED)

    def _exchange_reason(self, name: str, parameter: Tensor, compare_values: bool) -> str:
        if parameter.requires_grad:
            return REASON_UNFROZEN
        if compare_values and name not in self._modified_names:
            # Compare values, because `Tensor._version` misses writes through `.data`, which EMA updates often use.
            values = _sample_elements(parameter)
            if not torch.equal(self._initial_samples.setdefault(name, values), values):
                self._modified_names.add(name)
        return REASON_MODIFIED if name in self._modified_names else ""

    def _find_weight_copies(self, names: dict[int, str]) -> Iterator[AddedTensor]:
        """Yield optimizer states that hold a copy of the weights, as in Lookahead and schedule-free optimizers."""
        seen_states: list[object] = []
        for index, optimizer in enumerate(self.optimizers):
            if any(optimizer.state is state for state in seen_states):  # a wrapper shares the wrapped optimizer's state
                continue
            seen_states.append(optimizer.state)
            states = {tensor: state for tensor, state in optimizer.state.items() if id(tensor) in names}
            for key in dict.fromkeys(key for state in states.values() for key in state):
                if (index, key) not in self._is_weight_copy:
                    self._is_weight_copy[index, key] = _resembles_weights(states, key)
                for tensor in states if self._is_weight_copy[index, key] else ():
                    get_tensor = partial(_optimizer_state, optimizer, tensor, key)
                    if get_tensor() is not None:
                        yield AddedTensor(
                            f"{key} of {names[id(tensor)]} in optimizer {index}", get_tensor, OPTIMIZER_COPY
                        )


def _sample_elements(parameter: Tensor) -> Tensor:
    """Sample evenly spaced elements as raw bits. Avoids `flatten`, which would copy a non-contiguous tensor."""
    size = parameter.numel()
    return as_integers(parameter).take(torch.arange(0, size, max(1, size // _SAMPLE_SIZE), device=parameter.device))


def _identity(tensor: Tensor) -> Tensor:
    return tensor


def _optimizer_state(optimizer: Optimizer, parameter: Tensor, key: str) -> Tensor | None:
    value = optimizer.state.get(parameter, {}).get(key)
    return value if _is_dense_float(value) and value.shape == parameter.shape else None


def _is_dense_float(tensor: object) -> bool:
    """Return whether this is a non-empty dense floating-point tensor that is not sharded, quantized or meta."""
    if not isinstance(tensor, Tensor) or type(tensor) not in (Tensor, nn.Parameter):
        return False
    return tensor.is_floating_point() and tensor.layout == torch.strided and tensor.numel() > 0 and not tensor.is_meta


@torch.no_grad()
def _resembles_weights(states: dict[Tensor, dict[str, Tensor]], key: str) -> bool:
    """Return whether the optimizer state `key` is numerically close to the weights, unlike momentum or Adam moments."""
    squared_distance = 0.0
    squared_norm = 0.0
    for parameter, state in states.items():
        value = state.get(key)
        if value is not None and _is_dense_float(value) and value.shape == parameter.shape and parameter.dim() > 0:
            for state_chunk, weights in zip(iter_chunks(value), iter_chunks(parameter), strict=True):
                weights_fp32 = weights.float()
                squared_distance += float(torch.dist(state_chunk.to(weights_fp32), weights_fp32)) ** 2
                squared_norm += float(torch.linalg.vector_norm(weights_fp32)) ** 2
    return squared_distance < _COPY_RTOL**2 * squared_norm
