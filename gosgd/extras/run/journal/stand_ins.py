"""Placeholders (`StandIns`) for tensors that a replay does not compute, and tracking of tensors derived from them."""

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
    """Why a tensor in a replay lacks its original values: which real data was missing when it was computed."""

    NOTHING = 0
    COMMON = 1
    """The step's weights or all-reduced gradients, which are the same on all ranks."""
    OWN = 2
    """The rank's own batch, or the outputs computed from it."""


def is_plain(value: Any) -> bool:
    """Return whether `value` is an ordinary dense tensor whose bytes can be read."""
    return (
        type(value) in _PLAIN_TYPES
        and value.layout is torch.strided
        and not (value.is_meta or value.is_nested or value.is_quantized or _is_wrapped(value))
    )


def is_hollow(tensor: Tensor) -> bool:
    """Return whether a tensor with more than `SMALL` elements is an expanded scalar, like a large placeholder."""
    return tensor.numel() > SMALL and tensor.layout is torch.strided and not any(tensor.stride())


class StandIns:
    """Creates placeholders, and marks the storages that lack their original values. Falsy if no storage is marked."""

    def __init__(self) -> None:
        self._origins: weakref.WeakKeyDictionary[Any, Origin] = weakref.WeakKeyDictionary()
        self._zeros: dict[Any, Tensor] = {}
        self.may_exist = False  # False only if no storage is marked; cheaper to read than `bool(self)`

    def __bool__(self) -> bool:
        self.may_exist = self.may_exist and bool(self._origins)
        return self.may_exist

    def new(
        self, shape: Sequence[int], dtype: torch.dtype, device: torch.device, origin: Origin, has_graph: bool = False
    ) -> Tensor:
        """Return a marked tensor of zeros. A large one is an expanded scalar, so it needs no memory."""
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
        """Return the highest `Origin` among `tensors`, which is `NOTHING` if all have their original values."""
        worst = Origin.NOTHING
        for tensor in tensors if self._origins else ():
            if is_plain(tensor) and (origin := self._origins.get(tensor.untyped_storage(), worst)) > worst:
                worst = origin
        return worst

    def mark(self, tensors: Iterable[Any], origin: Origin) -> None:
        """Mark the storages of `tensors` as lacking their original values."""
        for tensor in tensors:
            if is_plain(tensor):
                storage = tensor.untyped_storage()
                self._origins[storage] = max(origin, self._origins.get(storage, origin))
                self.may_exist = True

    def clear(self, tensors: Iterable[Any]) -> None:
        """Unmark `tensors`, because they have their original values again or have been reported in a warning."""
        for tensor in tensors if self._origins else ():
            if is_plain(tensor) and not is_hollow(tensor):  # expanded placeholders share one storage
                self._origins.pop(tensor.untyped_storage(), None)

    def clear_memory(self, storages: Iterable[Any]) -> None:
        for storage in storages:
            if storage is not None:  # None stands for a storage that has been freed
                self._origins.pop(storage, None)

    def overwrite(self, tensor: Tensor, values: Tensor) -> None:
        """Copy the original values into a tensor, bypassing autograd, and unmark it. Skip expanded placeholders."""
        if is_hollow(tensor):
            return
        with torch.inference_mode(tensor.is_inference()):
            tensor.data.copy_(values)
        self.note_overwritten(tensor)

    def note_overwritten(self, tensor: Tensor) -> None:
        """Unmark a tensor that has received its original values, unless it covers only part of its storage."""
        if self._origins and is_plain(tensor) and tensor.nbytes == tensor.untyped_storage().nbytes():
            self._origins.pop(tensor.untyped_storage(), None)
