"""Bucketed gradient all-reduce that overlaps with the backward pass.

DistributedDataParallel is unsuitable: it needs a backward pass on every rank, and a failed all-reduce destroys the
local gradient. Here the local gradient stays in `parameter.grad` until all workers confirm the all-reduce, so after a
worker failure the survivors recompute only the failed worker's samples.
"""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.methods.balanced_sync.group import QuorumGroup
from gosgd.gossip.weights.bucket_assignment import assign_buckets
from gosgd.utils.errors import UserError

_ALIGNMENT = 16  # in elements; fused optimizers are slower with unaligned gradients


class Buckets:
    """One worker's gradient buckets and their in-flight all-reduces.

    Args:
        parameters: the trainable parameters, in the expected order of the backward pass.
        on_gradient: called during the backward pass, before each gradient is marked ready.

    Attributes:
        nbytes: size of all buckets.
        changed_after_send: whether a gradient has changed after it was sent, as in a second backward pass.
    """

    def __init__(self, parameters: Sequence[Tensor], on_gradient: Callable[[], None]) -> None:
        self.parameters = list(parameters)
        self.nbytes = sum(_padded_numel(parameter) * parameter.itemsize for parameter in self.parameters)
        self._on_gradient = on_gradient
        self._buckets = assign_buckets(self.parameters)
        self._hooks: list[RemovableHandle] = [
            parameter.register_post_accumulate_grad_hook(partial(self._mark_ready, index))  # type: ignore[no-untyped-call]
            for index, bucket in enumerate(self._buckets)
            for parameter in bucket
        ]
        self._group: QuorumGroup | None = None
        self._ready_param_ids: list[set[int]] = []
        self._sums: list[Tensor] = []
        self._wait_fns: list[Callable[[], None]] = []
        self._reusable_buffers: dict[int, Tensor] = {}
        self.changed_after_send = False

    def send_when_ready(self, group: QuorumGroup | None) -> None:
        """All-reduce each bucket as soon as it is ready in the next backward pass. None disables this overlap."""
        self._group = group
        self._ready_param_ids = [set() for _ in self._buckets]

    def _mark_ready(self, index: int, parameter: Tensor) -> None:
        self._on_gradient()
        if self._group is None:
            return
        self.changed_after_send |= index < len(self._sums) and id(parameter) in self._ready_param_ids[index]
        self._ready_param_ids[index].add(id(parameter))
        # All workers must all-reduce the buckets in the same order.
        while (next_index := len(self._sums)) < len(self._buckets) and len(self._ready_param_ids[next_index]) == len(
            self._buckets[next_index]
        ):
            self._send_next_bucket(self._group)

    @torch.no_grad()
    def _send_next_bucket(self, group: QuorumGroup) -> None:
        bucket = self._buckets[len(self._sums)]
        flat_buffer = self._reusable_buffers.pop(len(self._sums), None)
        if flat_buffer is None or _is_in_use(flat_buffer):
            flat_buffer = bucket[0].new_empty(sum(map(_padded_numel, bucket)))
        bucket_views, gradients, segments_to_zero = [], [], []
        for parameter, segment in zip(bucket, torch.split(flat_buffer, [*map(_padded_numel, bucket)]), strict=True):
            if parameter.grad is None:
                segments_to_zero.append(segment)
                continue
            if parameter.grad.is_sparse:
                raise UserError("got a sparse gradient with balanced_sync, expected dense ones; set sparse=False")
            bucket_views.append(_view_like(parameter, segment))
            gradients.append(parameter.grad)
        if gradients:
            torch._foreach_copy_(bucket_views, gradients)
        if segments_to_zero:
            torch._foreach_zero_(segments_to_zero)
        self._sums.append(flat_buffer)
        self._wait_fns.append(group.begin_sum(flat_buffer))

    def send_remaining_buckets(self, group: QuorumGroup) -> None:
        """Start the all-reduce of all remaining buckets. A missing gradient counts as zero."""
        self._group = None
        while len(self._sums) < len(self._buckets):
            self._send_next_bucket(group)

    def wait(self) -> None:
        """Wait for all bucket all-reduces. Raise `GroupBrokenError` if a worker has failed."""
        wait_fns, self._wait_fns = self._wait_fns, []
        for wait in wait_fns:
            wait()

    @torch.no_grad()
    def deliver(self, used: Sequence[bool], divisor: int) -> None:
        """Set each `.grad` to the all-reduced gradient, or to None if no worker used the parameter."""
        is_used = dict(zip(map(id, self.parameters), used, strict=True))
        for bucket, flat_buffer in zip(self._buckets, self._sums, strict=True):
            if divisor > 1:
                flat_buffer.div_(divisor)
            for parameter, segment in zip(bucket, torch.split(flat_buffer, [*map(_padded_numel, bucket)]), strict=True):
                parameter.grad = _view_like(parameter, segment) if is_used[id(parameter)] else None
        # Reuse CPU buffers to avoid page faults; GPUs have a caching allocator. Only buffers of completed all-reduces
        # are safe to reuse, because an aborted process group may still write to its buffers.
        self._reusable_buffers = {
            index: flat_buffer for index, flat_buffer in enumerate(self._sums) if flat_buffer.is_cpu
        }
        self.discard_reductions()

    def discard_reductions(self) -> None:
        """Discard the all-reduce buffers, but keep the local gradients."""
        self._group = None
        self._sums, self._wait_fns = [], []
        self.changed_after_send = False

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._reusable_buffers = {}
        self.discard_reductions()


def _is_in_use(flat_buffer: Tensor) -> bool:
    """Return whether another tensor or process shares this storage, such as a gradient that the user has kept."""
    storage = flat_buffer.untyped_storage()
    return storage.is_shared() or torch._C._storage_Use_Count(storage._cdata) > 2  # this function holds two references


def _padded_numel(parameter: Tensor) -> int:
    return -(-parameter.numel() // _ALIGNMENT) * _ALIGNMENT


def _view_like(parameter: Tensor, segment: Tensor) -> Tensor:
    """Return a view with the shape and the layout of a parameter, which fused optimizers expect of its gradient."""
    if parameter.dim() == 4 and parameter.is_contiguous(memory_format=torch.channels_last):
        return segment.as_strided(parameter.shape, parameter.stride())
    return segment[: parameter.numel()].view(parameter.shape)
