"""One call of a collective, and how to compute its result when ranks are missing."""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.methods.balanced_sync.communicator import launch_failures_as_dist_errors

Reduction: Any = dist.ReduceOp.RedOpType
CPU = torch.device("cpu")
Restore = Callable[[], None]
"""A function that restores the original values of a collective's inputs."""


class Needs(Enum):
    """Which ranks must take part for a collective to have a usable result."""

    ANY = auto()
    """Any subset will do, as for a reduction or a barrier. Sums are scaled up to compensate for missing ranks."""
    SOURCE = auto()
    ALL = auto()


@dataclass(slots=True)
class CollectiveCall:
    """A call of a process group method.

    Attributes:
        name: the name of the corresponding `torch.distributed` function.
        arguments: the method's positional arguments that precede `options`.
        inputs, results: the tensors in `arguments` that the operation reads, and those that it writes.
        is_common: whether all ranks get the same results.
        delivers: whether the results are copied to the script's tensors. For `reduce`, only the root gets them.
        on_delivery: called with the results when they are delivered.
    """

    name: str
    method: str
    arguments: Sequence[Any]
    options: Any
    inputs: Sequence[Tensor]
    results: Sequence[Tensor]
    needs: Needs = Needs.ALL
    is_common: bool = False
    delivers: bool = True
    on_delivery: Callable[[Sequence[Tensor]], None] | None = None

    @property
    def device(self) -> torch.device:
        tensors = self.inputs or self.results
        return tensors[0].device if tensors else CPU

    @property
    def reduction(self) -> Any:
        """The `ReduceOp` of a reduction, or None for any other operation."""
        return self.options.reduceOp.op if self.name in ("all_reduce", "reduce") else None

    def start(
        self, group: dist.ProcessGroup, device: torch.device, spare: list[Tensor]
    ) -> tuple[dist.Work, list[Tensor]]:
        """Start the operation on copies of its tensors, and return the `Work` and the copies that receive the results.

        Copies are needed because a failed operation leaves its tensors partly written, and an abandoned one may still
        write to them much later. Matching tensors are removed from `spare` and reused as copies.
        """
        with torch.inference_mode(False) if torch.is_inference_mode_enabled() else contextlib.nullcontext():
            copies = {id(tensor): _copy(tensor, device, spare) for tensor in self.inputs}
            for tensor in self.results:
                if id(tensor) not in copies:
                    copies[id(tensor)] = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
            work = self._start(group, device, _map_tensors(self.arguments, lambda one: copies[id(one)]))
        return work, [copies[id(tensor)] for tensor in self.results]

    def start_in_place(self, group: dist.ProcessGroup) -> dist.Work:
        """Start the operation without copies. This is safe only with NCCL, whose kernels stop when they are aborted."""
        return self._start(group, self.device, self.arguments)

    def _start(self, group: dist.ProcessGroup, device: torch.device, arguments: Sequence[Any]) -> dist.Work:
        if device != CPU:  # otherwise NCCL would block the script's stream for as long as a rank is missing
            self.options.asyncOp = True
        with launch_failures_as_dist_errors():
            work: dist.Work = getattr(group, self.method)(*arguments, self.options)
        return work

    def back_up(self, device: torch.device) -> Restore:
        """Copy the inputs to `device`, and return a function that restores them."""
        backups = [tensor.detach().to(device, copy=True) for tensor in self.inputs]
        return lambda: _assign(self.inputs, backups)

    def on(self, group: dist.ProcessGroup) -> dist.Work:
        """Start the operation on `group` with the script's own tensors, without fault tolerance."""
        work: dist.Work = getattr(group, self.method)(*self.arguments, self.options)
        return work

    def deliver(self, values: Sequence[Tensor]) -> None:
        if self.delivers:
            _assign(self.results, values)
        if (on_delivery := self.on_delivery) is not None:
            self.on_delivery = None  # break the reference cycle, which would keep the tensors alive
            on_delivery(values)

    def among(self, present: Sequence[int]) -> CollectiveCall:
        """Return the equivalent call for the subset `present`, given as ranks within the script's group."""
        if self.name == "reduce":  # use an all-reduce, so that a missing root can get the result after its restart
            options = dist.AllreduceOptions()
            options.reduceOp = self.options.reduceOp
            return replace(self, method="allreduce", options=options, is_common=True)
        if self.needs is Needs.SOURCE:
            broadcast_options = dist.BroadcastOptions()
            broadcast_options.rootRank = present.index(self.options.rootRank)
            return replace(self, options=broadcast_options)
        return self

    def scale(self, values: Sequence[Tensor], factor: float) -> None:
        """Scale partial sums by `factor` in place, since scripts divide the result by the full world size."""
        for value in values if factor != 1 and self.reduction == Reduction.SUM else ():
            if value.is_floating_point():
                value.mul_(factor)
            else:
                value.copy_((value.double() * factor).round())

    def alone(self, size: int) -> Sequence[Tensor]:
        """Return the results as if all `size` ranks had this rank's inputs. They are exact for a group of one."""
        if self.needs is not Needs.ALL:
            sums = [tensor.detach().clone() if size > 1 else tensor.detach() for tensor in self.results]
            self.scale(sums, size)
            return sums
        values = []
        for number, result in enumerate(self.results):
            own = self.inputs[number % len(self.inputs)].detach().flatten() if self.inputs else result.new_zeros(0)
            repeated = own.repeat(-(-result.numel() // len(own))) if len(own) else torch.zeros_like(result).flatten()
            values.append(repeated[: result.numel()].view(result.shape))
        return values


def _assign(targets: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    for target, value in zip(targets, values, strict=True):
        if target.is_inference() or target.is_sparse:  # `.data` does not share memory with a sparse tensor
            with torch.inference_mode() if target.is_inference() else torch.no_grad():
                target.copy_(value)
        else:
            target.data.copy_(value)


def _copy(tensor: Tensor, device: torch.device, spare: list[Tensor]) -> Tensor:
    for index, one in enumerate(spare):  # page faults in new host memory cost several times more than the copy
        if (one.shape, one.dtype, one.device, one.layout) == (tensor.shape, tensor.dtype, device, tensor.layout):
            return spare.pop(index).copy_(tensor.detach())
    copy = tensor.detach().to(device, copy=True)
    return copy if copy.is_sparse else copy.contiguous()


def _map_tensors(values: Sequence[Any], copy_of: Callable[[Tensor], Tensor]) -> list[Any]:
    return [
        copy_of(value)
        if isinstance(value, Tensor)
        else _map_tensors(value, copy_of)
        if isinstance(value, list)
        else value
        for value in values
    ]
