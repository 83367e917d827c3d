"""Flattens an attribute's value into tensors and a JSON tree, and restores the value from them."""

import functools
import random
import sys
import sysconfig
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator
from enum import Enum
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import Dataset

from gosgd.extras.run.journal.frames import describe
from gosgd.extras.run.journal.stand_ins import is_plain

ABSENT: Any = object()
"""Sentinel for an attribute that does not exist."""
SCALARS = (type(None), bool, int, float)
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "Size": torch.Size, "deque": deque}
_MAPPINGS = (dict, OrderedDict, defaultdict)
CONTAINERS = (*_SEQUENCES.values(), *_MAPPINGS)
_UNFLATTENED_TYPES = (nn.Module, Tensor, Dataset, Optimizer, Enum)
_MAX_DEPTH, _MAX_LENGTH = 4, 4096
_ITEM_BYTES = 2**12
"""The cost of flattening one container item, as the number of bytes that could be copied in the same time."""


class NotRestorableError(Exception):
    """A value cannot be restored, because it contains an object that this process has not built."""


class FlatValue(NamedTuple):
    """A value split into its `tensors`, which are not copied, and a JSON `tree` that describes everything else.

    The first item of `tree` names the type. An "opaque" value, such as a file, cannot be restored.
    """

    tree: list[Any]
    tensors: list[Tensor]

    @classmethod
    def of(cls, value: Any) -> FlatValue:
        tensors: list[Tensor] = []
        return cls(_flatten(value, tensors, 0), tensors)

    @property
    def is_opaque(self) -> bool:
        return bool(self.tree[0] == "opaque")

    @property
    def size(self) -> int:
        """The cost of recording the value, in bytes."""
        return sum(one.nbytes for one in self.tensors) + _ITEM_BYTES * _count_items(self.tree)

    def restore(self, present: Any, in_place: bool, device: torch.device) -> Any:
        """Rebuild and return the value. Containers, generators and objects in `present` are updated in place.

        Args:
            present: the script's current value.
            in_place: whether to update tensors in place too, where their shapes match.
            device: the device for new tensors that were not on the CPU.

        Raises:
            NotRestorableError: the value contains an object that `present` lacks, or a parameter's shape differs.
        """
        return _Restoration(iter(self.tensors), in_place, device).restore(self.tree, present)


def _count_items(tree: list[Any]) -> int:
    return sum(1 + _count_items(one) for one in tree[1]) if tree[0] in (*_SEQUENCES, "dict", "object") else 0


def is_users_class(kind: type) -> bool:
    """Return whether a class is user code: defined outside the standard library, gosgd and installed packages."""
    return _is_users_module(str(kind.__module__))


@functools.cache
def _is_users_module(name: str) -> bool:
    file = getattr(sys.modules.get(name), "__file__", None) or ""
    is_installed = file.startswith(sysconfig.get_path("stdlib")) or "-packages/" in file
    return name == "__main__" or bool(file and not is_installed and not name.startswith("gosgd."))


def _flatten(value: Any, tensors: list[Tensor], depth: int) -> list[Any]:
    kind = type(value)
    if kind in SCALARS:
        return ["scalar", value]
    if is_plain(value) and not (depth and kind is nn.Parameter):  # a nested parameter has its own slot
        tensors.append(value)
        return ["tensor", *describe(value), value.is_cpu]
    if value is ABSENT:
        return ["absent"]
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biuf":
        tensors.append(torch.from_numpy(np.require(value, requirements=["C", "W"]).reshape(-1).view(np.uint8)))
        return ["array", value.dtype.str, list(value.shape), kind is np.ndarray]
    if kind is torch.Generator:
        tensors.append(value.get_state())
        return ["torch.Generator"]
    if kind is random.Random:
        return ["random.Random", value.getstate()]
    if kind in (np.random.Generator, np.random.RandomState):
        state = value.bit_generator.state if kind is np.random.Generator else value.get_state(legacy=False)
        return ["numpy.random", _without_arrays(state)]
    if depth < _MAX_DEPTH and kind in CONTAINERS and len(value) <= _MAX_LENGTH:
        return _flatten_container(value, tensors, depth)
    if depth < 2 and (kind is SimpleNamespace or is_users_class(kind)) and not isinstance(value, _UNFLATTENED_TYPES):
        fields = {name: _flatten(one, tensors, depth + 1) for name, one in dict(getattr(value, "__dict__", {})).items()}
        names = [name for name, tree in fields.items() if tree[0] != "opaque"]
        return ["object", [fields[name] for name in names], names, kind.__name__]
    return _opaque(value)


def _flatten_container(container: Any, tensors: list[Tensor], depth: int) -> list[Any]:
    is_mapping, found, trees = type(container) in _MAPPINGS, list[Tensor](), []
    if is_mapping and not all(type(key) in (str, int) for key in list(container)):
        return _opaque(container)
    for item in list(container.values() if is_mapping else container):
        trees.append(_flatten(item, found, depth + 1))
        if trees[-1][0] == "opaque":
            return _opaque(container)
    tensors += found
    if is_mapping:
        return ["dict", trees, list(container)]
    return [type(container).__name__, trees, getattr(container, "maxlen", None)]


def _opaque(value: Any) -> list[Any]:
    """Return the tree for a value that cannot be restored. Its string or length is included to detect some changes."""
    detail = value if type(value) is str else len(value) if type(value) in (*CONTAINERS, set) else None
    return ["opaque", type(value).__name__, detail]


def _without_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {name: _without_arrays(one) for name, one in state.items()}
    return state.tolist() if isinstance(state, np.ndarray) else state


class _Restoration(NamedTuple):
    tensors: Iterator[Tensor]
    in_place: bool
    device: torch.device

    def restore(self, tree: list[Any], present: Any) -> Any:
        match tree:
            case ["scalar", value]:
                return value
            case ["absent"]:
                return ABSENT
            case ["tensor", _, _, is_cpu]:
                return self._tensor(present, is_cpu)
            case ["array", dtype, shape, is_array]:
                array = next(self.tensors).numpy().copy().view(dtype).reshape(shape)
                if type(present) is not np.ndarray or (present.shape, present.dtype) != (array.shape, array.dtype):
                    return array if is_array else array[()]
                present[...] = array
            case [kind, trees, maxlen] if kind in _SEQUENCES:
                return self._sequence(_SEQUENCES[kind], trees, maxlen, present)
            case ["dict", trees, keys]:
                present = present if type(present) in _MAPPINGS else {}
                items = self._entries(trees, keys, present)
                present.clear()
                present.update(items)
            case ["object", trees, names, kind] if type(present).__name__ == kind:
                for name, value in self._entries(trees, names, getattr(present, "__dict__", {})).items():
                    vars(present)[name] = value
            case _:
                self._generator(tree, present)
        return present

    def _generator(self, tree: list[Any], present: Any) -> None:
        match tree, present:
            case ["torch.Generator"], torch.Generator():
                present.set_state(next(self.tensors).clone())
            case ["random.Random", [version, words, gauss]], random.Random():
                present.setstate((version, tuple(words), gauss))
            case ["numpy.random", state], np.random.Generator():
                present.bit_generator.state = state
            case ["numpy.random", state], np.random.RandomState():
                present.set_state(state)
            case _:
                raise NotRestorableError

    def _entries(self, trees: list[Any], keys: list[Any], present: dict[Any, Any]) -> dict[Any, Any]:
        return {key: self.restore(tree, present.get(key)) for key, tree in zip(keys, trees, strict=True)}

    def _sequence(self, kind: Any, trees: list[Any], maxlen: int | None, present: Any) -> Any:
        earlier = iter(present if type(present) is kind else ())
        items = [self.restore(tree, next(earlier, None)) for tree in trees]
        if type(present) is not kind or isinstance(present, tuple):
            return deque(items, maxlen) if kind is deque else kind(items)
        present.clear()
        present.extend(items)
        return present

    def _tensor(self, present: Any, is_cpu: bool) -> Any:
        value = next(self.tensors).detach()
        if not isinstance(present, Tensor):
            return value.to("cpu" if is_cpu else self.device, copy=True)
        is_expanded = any(size > 1 and not stride for size, stride in zip(present.shape, present.stride(), strict=True))
        fits = present.shape == value.shape and not is_expanded
        if isinstance(present, nn.Parameter) and not fits:
            raise NotRestorableError
        if isinstance(present, nn.Parameter) or (self.in_place and fits and present.dtype == value.dtype):
            with torch.inference_mode(present.is_inference()):
                present.data.copy_(value)  # `.data` keeps the version counter that autograd checks
            return present
        device = "cpu" if is_cpu else self.device if present.is_cpu else present.device
        return value.to(device, copy=True)
