"""Restores the local gradients in DDP's buckets after an in-place NCCL all-reduce has failed.

Usually the gradients can be copied from `.grad` again. That is impossible with `gradient_as_bucket_view`, where `.grad`
is the bucket itself, and with a communication hook, which may all-reduce any tensor. These cases need a backup, which
is made only if the GPU has enough free memory.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.extras.run.collectives.call import CollectiveCall, Restore
from gosgd.gossip.runtime.devices.out_of_memory import DeviceMemory

_FREE_MEMORY_FRACTION = 0.05
"""Fraction of GPU memory that gradient backups must leave free, to allow for fragmentation and larger batches."""


class _Slot(NamedTuple):
    parameter: Tensor
    offset: int
    strides: Sequence[int]


class BucketRestoration:
    """Restores one DDP instance's buckets. `has_backups` says whether the latest backward pass made backups."""

    def __init__(self, ddp: Any) -> None:
        self._world_size = ddp.process_group.size()
        self._gradient_bytes: int = sum(one.nbytes for one in ddp.module.parameters() if one.requires_grad)
        self._slots: dict[int, list[_Slot]] | None = None
        self._backups_fit: bool | None = None
        self.has_backups = False

    def forget_layout(self) -> None:
        """Discard the cached bucket layout. Call this when DDP rebuilds its buckets."""
        self._slots = None

    def read_layout(self, ddp: Any) -> None:
        """Cache each bucket's parameters. This cannot wait until the all-reduce, when DDP's reducer is locked."""
        if self._slots is None:
            self._slots = {} if ddp.gradient_as_bucket_view else _slots_by_address(ddp.reducer)

    def begin_pass(self, may_back_up: bool) -> None:
        """Make this backward pass check again whether backups fit in memory, or disable backups for this pass."""
        self._backups_fit = None if may_back_up else False

    def prepare(self, call: CollectiveCall, is_of_hook: bool) -> Restore | None:
        """Return a function that restores the input of an all-reduce, or None if a needed backup does not fit."""
        tensor = call.inputs[0]
        slots = None if is_of_hook or self._slots is None else self._slots.get(tensor.data_ptr())
        if slots is not None:
            return functools.partial(self._copy_gradients, tensor, slots)
        if not tensor.is_floating_point():  # DDP's map of used parameters, which is small enough to always back up
            return call.back_up(tensor.device)
        if self._backups_fit is None:
            self._backups_fit = self._check_backups_fit(tensor.device)
        self.has_backups = self._backups_fit
        try:
            return call.back_up(tensor.device) if self._backups_fit else None
        except torch.OutOfMemoryError:
            self._backups_fit = False
            return None

    def _check_backups_fit(self, device: torch.device) -> bool:
        memory = DeviceMemory.of(device)
        # The peak so far predicts what the rest of this pass needs. It already includes any backups of earlier passes.
        peak = memory.peak + (0 if self.has_backups else self._gradient_bytes)
        return max(peak, memory.allocated + self._gradient_bytes) <= (1 - _FREE_MEMORY_FRACTION) * memory.usable

    @torch.no_grad()
    def _copy_gradients(self, bucket: Tensor, slots: Sequence[_Slot]) -> None:
        """Refill a bucket from `.grad`, which DDP's reducer overwrites only after all buckets have been reduced."""
        for parameter, offset, strides in slots:
            view = bucket.as_strided(parameter.shape, strides, offset)
            if parameter.grad is None:
                view.zero_()
            else:
                torch.mul(parameter.grad, 1 / self._world_size, out=view)


class _ZerosLikeReturnsInput(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Makes `zeros_like` return its argument, so that DDP's reducer exposes its real buckets.

    The reducer otherwise returns only zero-filled copies, which have different addresses and double the memory use.
    """

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.ops.aten.zeros_like.default:
            return args[0].detach()
        return function(*args, **(kwargs or {}))


def _slots_by_address(reducer: Any) -> dict[int, list[_Slot]]:
    """Map each bucket's address to its slots. Omit buckets that are not a plain concatenation of their gradients."""
    try:
        with _ZerosLikeReturnsInput():  # type: ignore[no-untyped-call]
            buckets = reducer._get_zeros_like_grad_buckets()
    except RuntimeError:  # the bucket of a sparse gradient has not been allocated yet
        return {}
    found = {}
    for bucket in buckets:
        flat, slots, offset = bucket.buffer(), [], 0
        for parameter in bucket.parameters():
            is_dense = torch.ops.aten.is_non_overlapping_and_dense(parameter)
            strides = parameter.stride() if is_dense else torch.empty(parameter.shape, device="meta").stride()
            slots.append(_Slot(parameter, offset, strides))
            offset += parameter.numel()
        if offset == flat.numel() and all(slot.parameter.dtype == flat.dtype for slot in slots):
            found[flat.data_ptr()] = slots
    return found
