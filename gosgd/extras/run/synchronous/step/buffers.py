"""Broadcasts a DDP module's buffers from the lowest live rank, together with the gradient all-reduce."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.step.step_group import StepGroup, broadcast_of

_MAX_DEFERRED_BYTES = 2**20


class Buffers:
    def __init__(self) -> None:
        self._received: list[Callable[[], object]] = []

    def begin_broadcast(self, buffers: Sequence[Tensor], group: StepGroup, rank: int) -> Callable[[], None]:
        """Start broadcasting buffers of one dtype. Call the returned function after `StepGroup.finish`.

        DDP would broadcast them in its next forward pass, but that may be an evaluation in which a restarted rank does
        not take part. To match DDP, the received values are applied only in that forward pass. Large buffers are
        overwritten immediately, to save memory.
        """
        flat = _flatten(buffers)
        group.begin(broadcast_of([flat]), prepare_restore=lambda: lambda: _flatten_into(flat, buffers))

        def deliver() -> None:
            if rank == min(group.members, default=rank):
                return
            if flat.nbytes <= _MAX_DEFERRED_BYTES:
                self._defer_copy(buffers, flat)
                return
            bytes_left, small = _MAX_DEFERRED_BYTES, []
            for buffer, part in sorted(
                zip(buffers, _unflatten(flat, buffers), strict=True), key=lambda one: one[0].nbytes
            ):
                if (bytes_left := bytes_left - buffer.nbytes) >= 0:
                    small.append((buffer, part))
                else:
                    buffer.data.copy_(part)
            if small:
                self._defer_copy([buffer for buffer, _ in small], _flatten([part for _, part in small]))

        return deliver

    def _defer_copy(self, buffers: Sequence[Tensor], received: Tensor) -> None:
        sent = _flatten(buffers)

        def apply_received() -> None:
            """Apply the received values, unless the script has since set the buffers on all ranks, as timm does."""
            current = _flatten(buffers)
            _unflatten_into(buffers, torch.where((current == sent).all(), received, current))

        self._received.append(apply_received)

    def expect(self, take: Callable[[], object]) -> None:
        """Register a function for `take_received` to call, in place of a broadcast that was skipped during replay."""
        self._received = [take]

    def take_received(self) -> None:
        """Apply the buffers received from the lowest rank. Call this where DDP would broadcast them."""
        received, self._received = self._received, []
        for apply in received:
            apply()

    def drop_received(self) -> None:
        """Discard the last broadcast, because a new one replaces it."""
        self._received = []


def _flatten(buffers: Sequence[Tensor]) -> Tensor:
    """Concatenate buffers. Avoid creating views, which for batch norm's many small buffers cost more than the copy."""
    with torch.no_grad():
        if not any(map(Tensor.dim, buffers)):
            return torch.stack(list(buffers))
        return torch.cat([buffer if buffer.dim() == 1 else buffer.reshape(-1) for buffer in buffers])


def _unflatten(flat: Tensor, buffers: Sequence[Tensor]) -> list[Tensor]:
    if not any(map(Tensor.dim, buffers)):
        return list(flat.unbind())
    parts = torch.split(flat, [buffer.numel() for buffer in buffers])
    return [part if buffer.dim() == 1 else part.view(buffer.shape) for part, buffer in zip(parts, buffers, strict=True)]


def _flatten_into(flat: Tensor, buffers: Sequence[Tensor]) -> None:
    torch._foreach_copy_(_unflatten(flat, buffers), [buffer.data for buffer in buffers])


def _unflatten_into(buffers: Sequence[Tensor], flat: Tensor) -> None:
    # Write through `.data`, so that the version counters that autograd checks stay unchanged.
    torch._foreach_copy_([buffer.data for buffer in buffers], _unflatten(flat, buffers))
