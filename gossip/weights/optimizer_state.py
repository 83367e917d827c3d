"""Loads and resets the state of an optimizer in place, because a CUDA graph may have captured its addresses."""

import contextlib
import gc
from collections.abc import Iterator
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, optim
from torch.optim import SGD, Optimizer

_KNOWN_INITIAL_STATE = (
    optim.Adadelta,
    optim.Adam,
    optim.Adamax,
    optim.AdamW,
    optim.Muon,
    optim.NAdam,
    optim.RAdam,
    optim.RMSprop,
)
"""Optimizers whose state begins with zeros, except for NAdam's `mu_product`."""

_dropped_states: WeakKeyDictionary[Optimizer, list[dict[str, Any]]] = WeakKeyDictionary()
"""State that could not be reset in place. A graph may still write to it, so its memory must not be reused."""


def has_cuda_graph() -> bool:
    # `isinstance` would read `__class__`, which runs the code of lazy proxies.
    return any(issubclass(type(value), torch.cuda.CUDAGraph) for value in gc.get_objects())


@contextlib.contextmanager
def keep_addresses(optimizer: Optimizer) -> Iterator[None]:
    """Move the state and the options that are loaded in this context into the tensors that the optimizer had before."""
    old_states = {parameter: dict(state) for parameter, state in optimizer.state.items() if state}
    old_groups = [dict(group) for group in optimizer.param_groups]
    yield
    written: set[int] = set()
    for old, new in zip(old_groups, optimizer.param_groups, strict=False):
        _move_back(old, new, written)
    not_loaded = {}
    for parameter, old in old_states.items():
        if not isinstance(parameter, Tensor):  # some optimizers keep their own entries beside those of the parameters
            continue
        if loaded := optimizer.state.get(parameter):
            _move_back(old, loaded, written)
        else:
            not_loaded[parameter] = old
    _restart(optimizer, not_loaded)


def load_in_place(owner: Any, state: Any) -> None:
    """Call `load_state_dict`. Modules and gradient scalers keep their tensors by themselves, but optimizers do not."""
    with keep_addresses(owner) if isinstance(owner, Optimizer) else contextlib.nullcontext():
        owner.load_state_dict(state)


def reset_state(optimizer: Optimizer) -> None:
    """Reset an optimizer to its initial state and zero its gradients."""
    optimizer.zero_grad(set_to_none=False)
    states = dict(optimizer.state)
    optimizer.state.clear()
    _restart(optimizer, states)


@torch.no_grad()
def _move_back(old: dict[str, Any], new: dict[str, Any], written: set[int]) -> None:
    for key, tensor in old.items():
        value = new.get(key)
        if not isinstance(tensor, Tensor) or tensor.layout != torch.strided:
            continue
        if isinstance(value, float):  # a learning rate that was a plain number when it was saved
            value = torch.full_like(tensor, value)
        if not isinstance(value, Tensor) or (value.shape, value.dtype) != (tensor.shape, tensor.dtype):
            continue
        # Parameter groups share the tensor of a default option until they are given their own values.
        if id(tensor) not in written or torch.equal(tensor, value.to(tensor.device)):
            new[key] = tensor.copy_(value)
            written.add(id(tensor))


@torch.no_grad()
def _restart(optimizer: Optimizer, states: dict[Tensor, dict[str, Any]]) -> None:
    """Give removed states back to the optimizer with their initial values, if these are known."""
    # Fused SGD needs this even without a graph: it leaves new buffers uninitialized if GradScaler skips the next step.
    if isinstance(optimizer, SGD) or type(optimizer) in _KNOWN_INITIAL_STATE:
        for state in states.values():
            for key, value in state.items():
                if isinstance(value, Tensor) and (key == "momentum_buffer" or not isinstance(optimizer, SGD)):
                    value.fill_(1 if key == "mu_product" else 0)
        optimizer.state.update(states)
    elif any(isinstance(parameter, Tensor) and parameter.is_cuda for parameter in states) and has_cuda_graph():
        _dropped_states.setdefault(optimizer, []).extend(states.values())
