"""Tensors that take the place of those which a replay does not compute, and all that is derived from them."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor, nn

SMALL = 16
"""Tensors with at most this many elements are always recorded with their values."""
_PLAIN_TYPES = (Tensor, nn.Parameter)
_is_wrapped = torch._C._functorch.is_functorch_wrapped_tensor


class Origin(IntEnum):
    """Which true data was missing when a tensor was computed in a replay."""

    NOTHING = 0
    COMMON = 1
    """The weights or the summed gradients of its step, which are the same on all ranks."""
    OWN = 2
    """The rank's own batch, or the outputs for it."""


def is_plain(value: Any) -> bool:
    """Return whether a value is a tensor whose bytes can be read."""
    return (
        type(value) in _PLAIN_TYPES
        and value.layout is torch.strided
        and not (value.is_meta or value.is_nested or value.is_quantized or _is_wrapped(value))
    )


def is_hollow(tensor: Tensor) -> bool:
    """Return whether all elements of a large tensor have the same memory."""
    return tensor.numel() > SMALL and tensor.layout is torch.strided and not any(tensor.stride())


class StandIns:
    """Marks the storages whose values are not those that the script had originally. It is false if none is marked.

    Attributes:
        may_exist: False only if none is marked. It is quicker to read than the truth value, which updates it.
    """

    def __init__(self) -> None:
        self._origins: weakref.WeakKeyDictionary[Any, Origin] = weakref.WeakKeyDictionary()
        self._zeros: dict[Any, Tensor] = {}
        self.may_exist = False

    def __bool__(self) -> bool:
        self.may_exist = self.may_exist and bool(self._origins)
        return self.may_exist

    def new(
        self, shape: Sequence[int], dtype: torch.dtype, device: torch.device, origin: Origin, has_graph: bool = False
    ) -> Tensor:
        """Return a marked tensor of zeros. A large one is an expanded scalar, and so needs no memory."""
        kind = dtype, device, origin, has_graph, torch.is_inference_mode_enabled()
        if (zero := self._zeros.get(kind)) is None:
            zero = self._zeros[kind] = torch.zeros((), dtype=dtype, device=device, requires_grad=has_graph)
        tensor = zero.expand(shape)
        if tensor.numel() <= SMALL:
            tensor = tensor.clone(memory_format=torch.contiguous_format)
        self._origins[tensor.untyped_storage()] = origin
        self.may_exist = True
        return tensor

    def forget(self) -> None:
        """Drop the cached zeros, so that each mark disappears once the script drops its tensor."""
        self._zeros.clear()

    def origin(self, tensors: Iterable[Any]) -> Origin:
        """Return the highest mark of some tensors, which is `NOTHING` if all have their true values."""
        worst = Origin.NOTHING
        for tensor in tensors if self._origins else ():
            if is_plain(tensor) and (origin := self._origins.get(tensor.untyped_storage(), worst)) > worst:
                worst = origin
        return worst

    def mark(self, tensors: Iterable[Any], origin: Origin) -> None:
        """Mark the storages of some tensors as not having their true values."""
        for tensor in tensors:
            if is_plain(tensor):
                storage = tensor.untyped_storage()
                self._origins[storage] = max(origin, self._origins.get(storage, origin))
                self.may_exist = True

    def clear(self, tensors: Iterable[Any]) -> None:
        """Unmark some tensors, because they have their true values or a warning has named them."""
        for tensor in tensors if self._origins else ():
            if is_plain(tensor) and not is_hollow(tensor):  # its memory is that of others too
                self._origins.pop(tensor.untyped_storage(), None)

    def clear_memory(self, storages: Iterable[Any]) -> None:
        """Unmark some storages. None stands for one that has been freed."""
        for storage in storages:
            if storage is not None:
                self._origins.pop(storage, None)

    def overwrite(self, tensor: Tensor, values: Tensor) -> None:
        """Copy the true values into a tensor and unmark it, unless it has no memory. Autograd does not see this."""
        if is_hollow(tensor):
            return
        with torch.inference_mode(tensor.is_inference()):
            tensor.data.copy_(values)
        self.note_overwritten(tensor)

    def note_overwritten(self, tensor: Tensor) -> None:
        """Unmark a tensor that has got its true values, unless it is only a part of its storage."""
        if self._origins and is_plain(tensor) and tensor.nbytes == tensor.untyped_storage().nbytes():
            self._origins.pop(tensor.untyped_storage(), None)
