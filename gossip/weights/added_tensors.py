"""Search for *added tensors*: those that training changes although they are not in the exchanged vector."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.tensor_pieces import as_integers, pieces

UNFROZEN = "was frozen or did not exist at the start"
CHANGED = "is frozen, but the script changes it"
OUTSIDE = "is trained, but outside the exchanged modules"
KEPT = "is a copy of the weights that the optimizer keeps"

_SAMPLE = 64
"""Elements of a frozen parameter that are compared with their first values."""
_NEAR = 0.5
"""A state of an optimizer is a copy of the weights if its distance from them is below this part of their norm."""


class AddedTensor(NamedTuple):
    """A tensor outside the exchanged vector.

    Attributes:
        name: is the same on all workers.
        find: returns the present tensor, which an optimizer may replace or remove.
        reason: why it has to be exchanged, or an empty string if nothing has changed it so far.
    """

    name: str
    find: Callable[[], Tensor | None]
    reason: str


class AddedTensors:
    """Finds the tensors of the modules and optimizers of one worker that are not in its vector.

    Args:
        modules: that are exchanged.

    Attributes:
        optimizers: in the order in which the script has named them.
    """

    def __init__(self, flat: FlatParameters, modules: Sequence[nn.Module]) -> None:
        self._flat = flat
        self._modules = modules
        self._first_values: dict[str, Tensor] = {}
        self._changed: set[str] = set()
        self._is_copy: dict[tuple[int, str], bool] = {}
        self.optimizers: list[Optimizer] = []

    def search(self, compare_values: bool) -> list[AddedTensor]:
        """Return all floating-point tensors outside the vector that may have to be exchanged.

        Args:
            compare_values: whether to look for changes of frozen parameters, which waits for the device.
        """
        self._flat.reshard()
        local_ids = self._flat.local_ids()
        names: dict[int, str] = {}
        found = []
        for index, module in enumerate(self._modules):
            for name, parameter in module.named_parameters(prefix=f"module {index}" if index else ""):
                if id(parameter) in names or id(parameter) in local_ids:
                    continue
                names[id(parameter)] = name
                if not self._flat.exchanges(parameter) and _is_plain(parameter):
                    reason = self._reason_for(name, parameter, compare_values)
                    found.append(AddedTensor(name, partial(_same, parameter), reason))
        for index, optimizer in enumerate(self.optimizers):
            trained = [tensor for group in optimizer.param_groups for tensor in group["params"]]
            for position, tensor in enumerate(trained):
                if id(tensor) not in names and id(tensor) not in local_ids and _is_plain(tensor):
                    names[id(tensor)] = f"tensor {position} of optimizer {index}"
                    found.append(AddedTensor(names[id(tensor)], partial(_same, tensor), OUTSIDE))
        return [*found, *self._copies_of_weights(names)]

    def _reason_for(self, name: str, parameter: Tensor, compare_values: bool) -> str:
        if parameter.requires_grad:
            return UNFROZEN
        if compare_values and name not in self._changed:
            # The version counter would miss changes through `.data`, which moving averages often use.
            values = _sample(parameter)
            if not torch.equal(self._first_values.setdefault(name, values), values):
                self._changed.add(name)
        return CHANGED if name in self._changed else ""

    def _copies_of_weights(self, names: dict[int, str]) -> Iterator[AddedTensor]:
        """Yield states such as the slow weights of Lookahead, or the base sequence of a schedule-free optimizer."""
        seen: list[object] = []
        for index, optimizer in enumerate(self.optimizers):
            if any(optimizer.state is state for state in seen):  # a wrapper shows the state of the optimizer inside
                continue
            seen.append(optimizer.state)
            states = {tensor: state for tensor, state in optimizer.state.items() if id(tensor) in names}
            for key in dict.fromkeys(key for state in states.values() for key in state):
                if (index, key) not in self._is_copy:
                    self._is_copy[index, key] = _resembles_weights(states, key)
                for tensor in states if self._is_copy[index, key] else ():
                    find = partial(_state_of, optimizer, tensor, key)
                    if find() is not None:
                        yield AddedTensor(f"{key} of {names[id(tensor)]} in optimizer {index}", find, KEPT)


def _sample(parameter: Tensor) -> Tensor:
    """Return the bits of evenly spaced elements. `flatten` would copy a tensor that is not contiguous."""
    size = parameter.numel()
    return as_integers(parameter).take(torch.arange(0, size, max(1, size // _SAMPLE), device=parameter.device))


def _same(tensor: Tensor) -> Tensor:
    return tensor


def _state_of(optimizer: Optimizer, parameter: Tensor, key: str) -> Tensor | None:
    value = optimizer.state.get(parameter, {}).get(key)
    return value if _is_plain(value) and value.shape == parameter.shape else None


def _is_plain(tensor: object) -> bool:
    """Return whether this is a dense floating-point tensor with values, and neither sharded nor quantized."""
    if not isinstance(tensor, Tensor) or type(tensor) not in (Tensor, nn.Parameter):
        return False
    return tensor.is_floating_point() and tensor.layout == torch.strided and tensor.numel() > 0 and not tensor.is_meta


@torch.no_grad()
def _resembles_weights(states: dict[Tensor, dict[str, Tensor]], key: str) -> bool:
    """Return whether a state is near the weights. Names differ between libraries, but moments are never near."""
    distance = 0.0
    norm = 0.0
    for parameter, state in states.items():
        value = state.get(key)
        if value is not None and _is_plain(value) and value.shape == parameter.shape and parameter.dim() > 0:
            for kept, weights in zip(pieces(value), pieces(parameter), strict=True):
                wide = weights.float()
                distance += float(torch.dist(kept.to(wide), wide)) ** 2
                norm += float(torch.linalg.vector_norm(wide)) ** 2
    return distance < _NEAR**2 * norm
