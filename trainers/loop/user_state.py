"""The values of `worker.attach(..., state=)`, and their conversion to the types that a checkpoint can store."""

import copy
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_any, tree_map

from gosgd.gossip.weights.optimizer_state import load_in_place
from gosgd.utils.errors import UserError

_NUMPY, _COUNTER, _OBJECT, _ON_DEVICE = "numpy value", "counter value", "object value", "device tensor"


class Generator(NamedTuple):
    """A random generator, which no other process may copy."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], Any]


class _Container(NamedTuple):
    """A dict or list. It and its contents are restored in place, because the loop may hold references to them."""

    values: Any
    device: torch.device

    def state_dict(self) -> Any:
        return _plain(self.values)

    def load_state_dict(self, state: Any) -> None:
        _assign(self.values, _replace_tagged(state, _ON_DEVICE, lambda tensor: tensor.to(self.device)), set())


def _plain(value: Any) -> Any:
    if isinstance(value, dict):  # such as a defaultdict
        return {key: _plain(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    return {_ON_DEVICE: value} if isinstance(value, Tensor) and not value.is_cpu else value


def _assign(target: Any, saved: Any, seen: set[int]) -> Any:
    """Return `target` with the contents of `saved`, or else `saved`. An initial value may occur in several places."""
    if id(target) in seen:
        return saved
    seen.add(id(target))
    if isinstance(target, dict) and isinstance(saved, dict):
        has_default = isinstance(target, defaultdict) and target.default_factory is not None
        current = {key: target[key] for key in saved if has_default or key in target}
        target.clear()
        for key, value in saved.items():
            target[key] = _assign(current.get(key), value, seen)
    elif isinstance(target, list) and isinstance(saved, list):
        target[:] = [*(_assign(*pair, seen) for pair in zip(target, saved, strict=False)), *saved[len(target) :]]
    elif isinstance(target, Tensor | np.ndarray) and _layout(target) == _layout(saved):
        with torch.no_grad():
            target[...] = saved
    else:
        return saved
    return target


def _layout(value: Any) -> list[Any]:
    return [getattr(value, name, None) for name in ("shape", "dtype", "device")]


def is_stateful(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict") and not isinstance(value, type)


def as_stateful(name: str, value: Any, device: torch.device) -> Any:
    """Check a value of `state`, and give it the methods `state_dict` and `load_state_dict` if it lacks them."""
    if is_stateful(value):
        return value
    if isinstance(value, torch.Generator):
        return Generator(state_dict=value.get_state, load_state_dict=value.set_state)
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        return Generator(state_dict=lambda: bits.state, load_state_dict=partial(setattr, bits, "state"))
    if isinstance(value, dict | list):
        return _Container(value, device)
    raise UserError(
        f"worker.attach: got {type(value).__name__} for state[{name!r}], expected a dict, a list, a random generator,"
        " or an object with the methods state_dict and load_state_dict; keep a single value in a dict, as in"
        f' state={{"progress": progress}} with progress[{name!r}]'
    )


def _needs_encoding(value: Any) -> bool:
    is_numpy = isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc"
    return is_numpy or isinstance(value, Counter) or is_stateful(value) or callable(value)


def encode(state: Any) -> Any:
    """Tag what a checkpoint cannot store: NumPy values, `MultiStepLR`'s Counter, inner schedulers and functions."""

    def tag(value: Any) -> Any:
        if not _needs_encoding(value):
            return value
        if isinstance(value, Counter):
            return {_COUNTER: dict(value)}
        if isinstance(value, np.ndarray | np.generic):
            return {_NUMPY: torch.from_numpy(np.array(value))}
        return {_OBJECT: encode(value.state_dict()) if is_stateful(value) else None}

    # Rebuilding a module's state dict would drop its version metadata.
    return tree_map(tag, state) if tree_any(_needs_encoding, state) else state


def _replace_tagged(state: Any, tag: str, convert: Callable[[Any], Any]) -> Any:
    def is_tagged(value: Any) -> bool:
        return isinstance(value, dict) and tag in value

    if not tree_any(is_tagged, state, is_leaf=is_tagged):
        return state
    return tree_map(lambda value: convert(value[tag]) if is_tagged(value) else value, state, is_leaf=is_tagged)


def decode(state: Any) -> Any:
    """Undo `encode`, apart from inner objects and functions."""
    return _replace_tagged(_replace_tagged(state, _NUMPY, lambda tensor: tensor.numpy()[()]), _COUNTER, Counter)


def load_encoded(value: Any, state: Any) -> None:
    """Load the encoded `state_dict` of an object, which keeps its own inner objects and functions."""
    load_in_place(value, _with_inner_objects(decode(state), value.state_dict()))


def _with_inner_objects(saved: Any, current: Any) -> Any:
    if isinstance(saved, dict) and _OBJECT in saved:
        if is_stateful(current):
            load_encoded(current, saved[_OBJECT])
        elif saved[_OBJECT] is not None or not callable(current):
            raise UserError(
                f"--resume: got {type(current).__name__} inside `state`, expected the object or function that the"
                " checkpoint has there; create it before worker.steps()"
            )
        return current
    if isinstance(saved, dict):
        saved = copy.copy(saved)  # keeps a module's version metadata
        for key in saved:
            saved[key] = _with_inner_objects(saved[key], current.get(key) if isinstance(current, dict) else None)
    elif type(saved) in (list, tuple):
        items = dict(enumerate(current)) if isinstance(current, list | tuple) else {}
        saved = type(saved)(_with_inner_objects(item, items.get(index)) for index, item in enumerate(saved))
    return saved
