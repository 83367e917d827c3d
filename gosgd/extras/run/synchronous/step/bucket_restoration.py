"""Gives DDP's buckets their local gradients back after an all-reduce of NCCL, which works in place, has failed.

Usually `.grad` still has these gradients. With `gradient_as_bucket_view` it is the bucket itself, and a communication
hook may sum any tensor. Those need a backup, which is made only if the script is far from filling its GPU.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.extras.run.collectives.call import CollectiveCall, Restore
from gosgd.gossip.runtime.devices.out_of_memory import DeviceMemory

_MARGIN = 0.05
"""The part of the GPU that backups leave free, for the gaps of the allocator and for larger batches."""


class _Slot(NamedTuple):
    """The place of a parameter's gradient in its bucket."""

    parameter: Tensor
    offset: int
    strides: Sequence[int]


class BucketRestoration:
    """Restores the buckets of one DDP.

    Attributes:
        has_backups: whether the current or the last backward pass has made backups.
    """

    def __init__(self, ddp: Any) -> None:
        self._ranks = ddp.process_group.size()
        self._gradient_bytes: int = sum(one.nbytes for one in ddp.module.parameters() if one.requires_grad)
        self._slots: dict[int, list[_Slot]] | None = None
        self._has_room: bool | None = None
        self.has_backups = False

    def forget_layout(self) -> None:
        """Discard the known layout, because DDP rebuilds its buckets."""
        self._slots = None

    def read_layout(self, ddp: Any) -> None:
        """Find the parameters of each bucket. DDP's reducer is locked while it begins a sum, so that is too late."""
        if self._slots is None:
            self._slots = {} if ddp.gradient_as_bucket_view else _slots_by_address(ddp.reducer)

    def begin_pass(self, may_back_up: bool) -> None:
        """Let this backward pass decide anew whether backups fit, or forbid them."""
        self._has_room = None if may_back_up else False

    def prepare(self, call: CollectiveCall, is_of_hook: bool) -> Restore | None:
        """Return the function that restores the tensor of an all-reduce, or None if there is no memory for that."""
        tensor = call.inputs[0]
        slots = None if is_of_hook or self._slots is None else self._slots.get(tensor.data_ptr())
        if slots is not None:
            return functools.partial(self._copy_gradients, tensor, slots)
        if not tensor.is_floating_point():  # DDP's short list of the parameters that were used
            return call.back_up(tensor.device)
        if self._has_room is None:
            self._has_room = self._find_room(tensor.device)
        self.has_backups = self._has_room
        try:
            return call.back_up(tensor.device) if self._has_room else None
        except torch.OutOfMemoryError:
            self._has_room = False
            return None

    def _find_room(self, device: torch.device) -> bool:
        memory = DeviceMemory.of(device)
        # The peak tells how much the rest of this pass may need. It already contains the backups of earlier passes.
        peak = memory.peak + (0 if self.has_backups else self._gradient_bytes)
        return max(peak, memory.allocated + self._gradient_bytes) <= (1 - _MARGIN) * memory.usable

    @torch.no_grad()
    def _copy_gradients(self, bucket: Tensor, slots: Sequence[_Slot]) -> None:
        """Fill a bucket as DDP's reducer does, which replaces `.grad` only after all all-reduces."""
        for parameter, offset, strides in slots:
            view = bucket.as_strided(parameter.shape, strides, offset)
            if parameter.grad is None:
                view.zero_()
            else:
                torch.mul(parameter.grad, 1 / self._ranks, out=view)


class _ZerosAreOriginals(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Makes `zeros_like` return its argument, so that DDP's reducer hands out its real buckets.

    The reducer otherwise gives only new tensors of zeros, which have other addresses and need as much memory again.
    """

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.ops.aten.zeros_like.default:
            return args[0].detach()
        return function(*args, **(kwargs or {}))


def _slots_by_address(reducer: Any) -> dict[int, list[_Slot]]:
    """Return the slots of each bucket whose layout is the known one: its parameters in a row, with their strides."""
    try:
        with _ZerosAreOriginals():  # type: ignore[no-untyped-call]
            buckets = reducer._get_zeros_like_grad_buckets()
    except RuntimeError:  # the bucket of a sparse gradient has no tensor yet
        return {}
    found = {}
    for bucket in buckets:
        whole, slots, offset = bucket.buffer(), [], 0
        for parameter in bucket.parameters():
            is_dense = torch.ops.aten.is_non_overlapping_and_dense(parameter)
            strides = parameter.stride() if is_dense else torch.empty(parameter.shape, device="meta").stride()
            slots.append(_Slot(parameter, offset, strides))
            offset += parameter.numel()
        if offset == whole.numel() and all(slot.parameter.dtype == whole.dtype for slot in slots):
            found[whole.data_ptr()] = slots
    return found
