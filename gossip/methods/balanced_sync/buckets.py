"""Sums the gradients of a group in buckets, each of which is sent as soon as the backward pass has completed it.

DistributedDataParallel cannot serve: it needs a backward pass on every rank, and after a failed all-reduce it has lost
the local gradient. Here the local gradient stays in `parameter.grad` until the sum is committed. So after a death the
survivors compute only the missing samples.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.methods.balanced_sync.group import QuorumGroup
from gosgd.gossip.weights.bucket_assignment import assign_buckets
from gosgd.utils.errors import UserError

_ALIGNMENT = 16  # elements; fused optimizers are slower with gradients at odd addresses


class Buckets:
    """The gradients of one member.

    Args:
        parameters: in the order in which their gradients are expected.
        on_gradient: is called in the backward pass before each gradient is noted.

    Attributes:
        nbytes: size of all buckets.
        changed_late: whether a gradient has changed after it was sent, as in a second backward pass.
    """

    def __init__(self, parameters: Sequence[Tensor], on_gradient: Callable[[], None]) -> None:
        self.parameters = list(parameters)
        self.nbytes = sum(_room(parameter) * parameter.itemsize for parameter in self.parameters)
        self._on_gradient = on_gradient
        self._buckets = assign_buckets(self.parameters)
        self._hooks: list[RemovableHandle] = [
            parameter.register_post_accumulate_grad_hook(partial(self._note, index))  # type: ignore[no-untyped-call]
            for index, bucket in enumerate(self._buckets)
            for parameter in bucket
        ]
        self._group: QuorumGroup | None = None
        self._ready: list[set[int]] = []
        self._sums: list[Tensor] = []
        self._waits: list[Callable[[], None]] = []
        self._delivered: dict[int, Tensor] = {}
        self.changed_late = False

    def send_when_ready(self, group: QuorumGroup | None) -> None:
        """Send each bucket as soon as the next backward pass has completed it. With None, send none."""
        self._group = group
        self._ready = [set() for _ in self._buckets]

    def _note(self, index: int, parameter: Tensor) -> None:
        self._on_gradient()
        if self._group is None:
            return
        self.changed_late |= index < len(self._sums) and id(parameter) in self._ready[index]
        self._ready[index].add(id(parameter))
        # All members must send the buckets in the same order.
        while (turn := len(self._sums)) < len(self._buckets) and len(self._ready[turn]) == len(self._buckets[turn]):
            self._send_next(self._group)

    @torch.no_grad()
    def _send_next(self, group: QuorumGroup) -> None:
        bucket = self._buckets[len(self._sums)]
        whole = self._delivered.pop(len(self._sums), None)
        if whole is None or _is_in_use(whole):
            whole = bucket[0].new_empty(sum(map(_room, bucket)))
        targets, gradients, zeros = [], [], []
        for parameter, room in zip(bucket, torch.split(whole, [*map(_room, bucket)]), strict=True):
            if parameter.grad is None:
                zeros.append(room)
                continue
            if parameter.grad.is_sparse:
                raise UserError("got a sparse gradient with balanced_sync, expected dense ones; set sparse=False")
            targets.append(_like(parameter, room))
            gradients.append(parameter.grad)
        if gradients:
            torch._foreach_copy_(targets, gradients)
        if zeros:
            torch._foreach_zero_(zeros)
        self._sums.append(whole)
        self._waits.append(group.begin_sum(whole))

    def send_rest(self, group: QuorumGroup) -> None:
        """Send the buckets that no backward pass has completed. A missing gradient counts as zero."""
        self._group = None
        while len(self._sums) < len(self._buckets):
            self._send_next(group)

    def wait(self) -> None:
        """Wait for all sums.

        Raises:
            GroupBrokenError: a member is lost.
        """
        waits, self._waits = self._waits, []
        for wait in waits:
            wait()

    @torch.no_grad()
    def deliver(self, used: Sequence[bool], divisor: int) -> None:
        """Replace the local gradients by the sums. A parameter that no member has `used` gets none."""
        is_used = dict(zip(map(id, self.parameters), used, strict=True))
        for bucket, whole in zip(self._buckets, self._sums, strict=True):
            if divisor > 1:
                whole.div_(divisor)
            for parameter, room in zip(bucket, torch.split(whole, [*map(_room, bucket)]), strict=True):
                parameter.grad = _like(parameter, room) if is_used[id(parameter)] else None
        # New memory costs page faults on a CPU; a GPU has a caching allocator. Only complete sums are used again,
        # because a group that is given up may still write to the others.
        self._delivered = {index: whole for index, whole in enumerate(self._sums) if whole.is_cpu}
        self.forget_sums()

    def forget_sums(self) -> None:
        """Drop the sums. The local gradients stay."""
        self._group = None
        self._sums, self._waits = [], []
        self.changed_late = False

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()
        self._delivered = {}
        self.forget_sums()


def _is_in_use(whole: Tensor) -> bool:
    """Return whether another tensor or process has this memory, such as a gradient that the user has kept."""
    storage = whole.untyped_storage()
    return storage.is_shared() or torch._C._storage_Use_Count(storage._cdata) > 2  # `whole` and `storage`


def _room(parameter: Tensor) -> int:
    return -(-parameter.numel() // _ALIGNMENT) * _ALIGNMENT


def _like(parameter: Tensor, room: Tensor) -> Tensor:
    """Return a view with the shape and the layout of a parameter, which fused optimizers expect of its gradient."""
    if parameter.dim() == 4 and parameter.is_contiguous(memory_format=torch.channels_last):
        return room.as_strided(parameter.shape, parameter.stride())
    return room[: parameter.numel()].view(parameter.shape)
