"""The buffers of a module in DDP: those of the lowest rank travel with the gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.step.step_group import StepGroup, broadcast_of

_KEPT_BYTES = 2**20


class Buffers:
    """Takes the place of DDP's broadcast of the buffers of one module."""

    def __init__(self) -> None:
        self._received: list[Callable[[], object]] = []

    def begin_broadcast(self, buffers: Sequence[Tensor], group: StepGroup, rank: int) -> Callable[[], None]:
        """Send some buffers of one type with the gradients. Call the result after `StepGroup.finish`.

        DDP would send them in its next forward pass, which may be an evaluation that a restarted rank is not part of.
        Until then a rank has its own ones, unless they are large.
        """
        whole = _joined(buffers)
        group.begin(broadcast_of([whole]), prepare_restore=lambda: lambda: _join_into(whole, buffers))

        def deliver() -> None:
            if rank == min(group.members, default=rank):
                return
            if whole.nbytes <= _KEPT_BYTES:
                self._keep(buffers, whole)
                return
            room, small = _KEPT_BYTES, []
            for buffer, part in sorted(
                zip(buffers, _parts(whole, buffers), strict=True), key=lambda one: one[0].nbytes
            ):
                if (room := room - buffer.nbytes) >= 0:
                    small.append((buffer, part))
                else:
                    buffer.data.copy_(part)
            if small:
                self._keep([buffer for buffer, _ in small], _joined([part for _, part in small]))

        return deliver

    def _keep(self, buffers: Sequence[Tensor], received: Tensor) -> None:
        sent = _joined(buffers)

        def take() -> None:
            """Copy the received values, unless the script has since changed the buffers on all ranks, as timm does."""
            present = _joined(buffers)
            _split_into(buffers, torch.where((present == sent).all(), received, present))

        self._received.append(take)

    def expect(self, take: Callable[[], object]) -> None:
        """Let `take_received` call a function in place of a broadcast that a replay has skipped."""
        self._received = [take]

    def take_received(self) -> None:
        """Give the module the buffers of the lowest rank, where DDP would broadcast them."""
        received, self._received = self._received, []
        for take in received:
            take()

    def drop_received(self) -> None:
        """Discard the last broadcast, because a new one replaces it."""
        self._received = []


def _joined(buffers: Sequence[Tensor]) -> Tensor:
    """Return a copy as one vector. Views of batch normalization's many vectors and scalars would cost more than it."""
    with torch.no_grad():
        if not any(map(Tensor.dim, buffers)):
            return torch.stack(list(buffers))
        return torch.cat([buffer if buffer.dim() == 1 else buffer.reshape(-1) for buffer in buffers])


def _parts(whole: Tensor, buffers: Sequence[Tensor]) -> list[Tensor]:
    if not any(map(Tensor.dim, buffers)):
        return list(whole.unbind())
    parts = torch.split(whole, [buffer.numel() for buffer in buffers])
    return [part if buffer.dim() == 1 else part.view(buffer.shape) for part, buffer in zip(parts, buffers, strict=True)]


def _join_into(whole: Tensor, buffers: Sequence[Tensor]) -> None:
    torch._foreach_copy_(_parts(whole, buffers), [buffer.data for buffer in buffers])


def _split_into(buffers: Sequence[Tensor], whole: Tensor) -> None:
    torch._foreach_copy_([buffer.data for buffer in buffers], _parts(whole, buffers))  # a graph may need their versions
