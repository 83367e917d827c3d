"""Flattens and rebuilds module inputs and outputs of any class, using pickle to traverse them."""

import copy
import io
import pickle
from collections.abc import Callable, Sequence
from types import BuiltinFunctionType, FunctionType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from gosgd.extras.run.batch_contents import tensors_in

_CONSTANTS = (type, FunctionType, BuiltinFunctionType, nn.Module, torch.Generator)
_ARRAYS = (Tensor, np.ndarray)
_BUILT_IN = frozenset((str, bool, type(None), dict, list, tuple))


class _PersistentIdPickler(pickle.Pickler):
    """A pickler that stores `name(value)` as a persistent ID in place of each value for which it is not None."""

    def __init__(self, file: io.BytesIO, name: Callable[[Any], Any]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._name = name

    def persistent_id(self, value: Any) -> Any:
        return self._name(value)


class _Unpickler(pickle.Unpickler):
    def __init__(self, text: bytes, find: Callable[[Any], Any]) -> None:
        super().__init__(io.BytesIO(text))
        self._find = find

    def persistent_load(self, name: Any) -> Any:
        return self._find(name)


class Tree:
    """An object flattened into its leaves and a pickled `skeleton`, which is the same whatever the leaves are.

    Leaves are tensors, arrays, numbers and any other objects for which `is_leaf` returns True.
    """

    def __init__(self, value: Any, is_leaf: Callable[[Any], bool] | None = None) -> None:
        self.leaves: list[Any] = []
        self._constants: list[Any] = []
        indices: dict[int, int] = {}

        def name(one: Any) -> int | None:
            if is_leaf is None and type(one) in _BUILT_IN:  # fast path: a model's output can hold hundreds of these
                return None
            if type(one) in (int, float):
                self.leaves.append(one)
                return len(self.leaves) - 1
            if isinstance(one, _ARRAYS) or (is_leaf is not None and is_leaf(one)):
                if id(one) not in indices:  # labels are often the same tensor as the inputs
                    indices[id(one)] = len(self.leaves)
                    self.leaves.append(one)
                return indices[id(one)]
            if isinstance(one, _CONSTANTS):
                self._constants.append(one)
                return -len(self._constants)
            return None

        pickler = _PersistentIdPickler(file := io.BytesIO(), name)
        pickler.fast = True  # no memo, or the skeleton would depend on which equal strings are the same object
        pickler.dump(value)
        self.skeleton = file.getvalue()

    @property
    def tensors(self) -> list[Tensor]:
        return [leaf for leaf in self.leaves if isinstance(leaf, Tensor)]

    def build(self, leaves: Sequence[Any]) -> Any:
        """Return a new object with the same structure and the given leaves."""
        return _Unpickler(self.skeleton, lambda name: leaves[name] if name >= 0 else self._constants[-name - 1]).load()

    def with_leaves(self, leaves: Sequence[Any]) -> Tree:
        """Return a tree with the same structure and the given leaves."""
        other = copy.copy(self)
        other.leaves = list(leaves)
        return other

    def with_tensors(self, change: Callable[[Tensor], Tensor]) -> Any:
        return self.build([change(leaf) if isinstance(leaf, Tensor) else leaf for leaf in self.leaves])


class Parcel(NamedTuple):
    """A copy of an object in host memory, which can be sent to another process."""

    text: bytes
    tensors: list[Tensor]

    @classmethod
    def of(cls, value: Any) -> Parcel:
        """Copy an object to host memory. This synchronizes with the device."""
        tensors: list[Tensor] = []
        names: dict[int, Any] = {}

        def name(one: Any) -> Any:
            if isinstance(one, torch.device) and one.type != "cpu":
                return "device"
            if isinstance(one, Tensor) and id(one) not in names:
                is_channels_last = one.dim() == 4 and one.is_contiguous(memory_format=torch.channels_last)
                names[id(one)] = len(tensors), one.is_cpu, one.requires_grad, is_channels_last
                tensors.append(one.detach().to("cpu", copy=True, memory_format=torch.contiguous_format))
                alive.append(one)
            return names.get(id(one))

        alive: list[Tensor] = []  # keeps temporaries alive, so that their ids are not reused
        _PersistentIdPickler(file := io.BytesIO(), name).dump(value)
        return cls(file.getvalue(), tensors)

    def open(self, device: torch.device) -> Any:
        """Rebuild the object, with the sender's GPU tensors on `device`. All tensors are new autograd leaves."""
        opened: dict[int, Tensor] = {}

        def find(name: Any) -> Any:
            if name == "device":
                return device
            index, is_cpu, requires_grad, is_channels_last = name
            if index not in opened:
                tensor = self.tensors[index].detach().to("cpu" if is_cpu else device)
                tensor = tensor.contiguous(memory_format=torch.channels_last) if is_channels_last else tensor
                opened[index] = tensor.requires_grad_(requires_grad)
            return opened[index]

        return _Unpickler(self.text, find).load()


def tensors_of_output(output: Any) -> list[Tensor]:
    """Return the tensors in an object of any class. If it cannot be pickled, search only standard containers."""
    try:
        return Tree(output).tensors
    except Exception:  # pickling can raise any kind of exception
        return tensors_in(output)
