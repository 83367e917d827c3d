"""Replicas of a model that FSDP2 shards over several ranks: this rank's place, and its part of the parameters.

The ranks of a replica compute together. Shard i of a replica exchanges with shard i of the others, as a job of its own,
so no rank ever needs the whole model. FSDP2 splits every parameter along its first dimension, so a shard is contiguous.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gosgd.utils.errors import UserError

GROUP_TIMEOUT = timedelta(hours=2)
"""Longest wait for another process of the same worker. They end together, and one may evaluate or read for all."""


def is_sharded(tensor: Tensor) -> bool:
    """Whether a tensor is distributed over several ranks."""
    # Importing the class takes longer than a start of the program; unless the user has done so, no tensor is sharded.
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_part(tensor: Any) -> Tensor:
    """The part of a tensor that this rank holds: the local shard, or all of an ordinary tensor."""
    local: Tensor = tensor._local_tensor if is_sharded(tensor) else tensor
    return local


class Part(NamedTuple):
    """Contiguous elements of a larger tensor, of which `start` elements precede them."""

    start: int
    tensor: Tensor


class Scattered(NamedTuple):
    """A tensor of which this rank holds parts."""

    shape: torch.Size
    dtype: torch.dtype
    parts: Sequence[Part]


def scattered(tensor: Any) -> Scattered:
    """The part of a sharded tensor that this rank holds."""
    local = tensor._local_tensor
    return Scattered(tensor.shape, tensor.dtype, [Part(_rows_before(tensor) * local[:1].numel(), local)])


def sum_over_replica(total: Tensor, parameter: Any) -> Tensor:
    """The sum of a tensor over the ranks that hold a sharded parameter; `total` itself for an ordinary one."""
    if is_sharded(parameter):
        dist.all_reduce(total, group=parameter.device_mesh.get_group())
    return total


def like(parameter: Any, whole: Any) -> Any:
    """Shard a tensor like a parameter of the same shape; other values stay as they are."""
    if not is_sharded(parameter) or not isinstance(whole, Tensor) or whole.shape != parameter.shape:
        return whole
    from torch.distributed.tensor import DTensor

    before = _rows_before(parameter)
    local = whole[before : before + len(parameter._local_tensor)].clone()
    mesh, placements = parameter.device_mesh, parameter.placements
    shape, strides = parameter.shape, parameter.stride()
    return DTensor.from_local(local, mesh, placements, run_check=False, shape=shape, stride=strides)


def _rows_before(parameter: Any) -> int:
    """Rows of a sharded tensor that lower ranks hold."""
    before: int = padded_shape(parameter)[0] * parameter.device_mesh.get_local_rank()
    return min(before, len(parameter))


@dataclass(frozen=True)
class Shard:
    """The place of this process in a worker of several processes, which shard or replicate its model.

    Attributes:
        index: number of this process, 0 to count - 1.
        count: number of ranks that hold a replica together.
        group: these ranks; None for the default group.
        start: identifies this start of the replica's processes under `gosgd train`.
        others: ids of the processes that this one has started.
    """

    index: int = 0
    count: int = 1
    group: dist.ProcessGroup | None = None
    start: str = ""
    others: tuple[int, ...] = ()

    def agree(self, *numbers: int) -> list[int]:
        """The integers that the first rank passes."""
        return [int(number) for number in self.sum(*(numbers if self.index == 0 else [0] * len(numbers)))]

    def any(self, condition: bool) -> bool:
        """Whether a condition holds on any rank; without `start`, on this one."""
        return self.sum(condition)[0] > 0 if self.start else condition

    def sum(self, *numbers: float) -> list[float]:
        """The sum of each number over the ranks. It is computed on the CPU, so that no rank waits for its GPU."""
        if self.count == 1:
            return [*numbers]
        total = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        dist.all_reduce(total, group=self.group)
        return total.tolist()

    def from_first(self, value: bool, device: torch.device) -> tuple[Tensor, dist.Work]:
        """Begin to send a truth value from the first shard to the others, which can continue until it is complete."""
        flag = torch.tensor([value], dtype=torch.int32, device=device)
        work = dist.broadcast(flag, group=self.group, group_src=0, async_op=True)
        assert work is not None
        return flag, work

    def group_with_replicas(self, replicas: int, backend: str | None = None) -> dist.ProcessGroup:
        """The ranks that hold this shard in all replicas; every rank of the job must call this."""
        ranks = [[replica * self.count + index for replica in range(replicas)] for index in range(self.count)]
        return own_subgroup(ranks, backend=backend)


def group_of_replica(count: int, timeout: timedelta | None = None) -> dist.ProcessGroup:
    """Divide the default group into workers of `count` processes, and return this one; see `own_subgroup`."""
    ranks = torch.arange(dist.get_world_size(), device="cpu").view(-1, count).tolist()
    group = dist.group.WORLD if len(ranks) == 1 else own_subgroup(ranks, timeout)
    assert group is not None
    return group


def are_consecutive(ranks: list[int]) -> bool:
    """Whether ranks are one of the parts into which `group_of_replica` divides a job."""
    return ranks == list(range(ranks[0], ranks[0] + len(ranks))) and ranks[0] % len(ranks) == 0


def own_subgroup(
    ranks: list[list[int]], timeout: timedelta | None = None, backend: str | None = None
) -> dist.ProcessGroup:
    """Divide the default group, and return the part of this rank; every rank must call this.

    The parts have the backend and the time limit of the default group. torch would give them a limit of 10 minutes with
    NCCL and of 30 minutes with gloo.

    Args:
        ranks: the ranks of each part.
        timeout, backend: replace those of the default group.
    """
    world: Any = dist.group.WORLD
    if timeout is None:
        timeout = world._get_backend(world._device_types[0]).options._timeout  # torch has no public way to read it
    groups: list[dist.ProcessGroup] = [dist.new_group(part, timeout, backend) for part in ranks]
    return next(group for group, part in zip(groups, ranks, strict=True) if dist.get_rank() in part)


def find_shard(models: Sequence[nn.Module]) -> Shard | None:
    """The place of this process in the replica that `fully_shard` distributed; None for an ordinary model.

    Raises:
        UserError: the ranks of a replica are not consecutive, so they may not be on one host, or the model is
            distributed in another way.
    """
    for model in models:
        reshard(model)  # the gathered weights look like those of an ordinary model
    parameters = (parameter for model in models for parameter in model.parameters())
    sharded: Any = next(filter(is_sharded, parameters), None)
    if sharded is None:
        return None
    mesh = sharded.device_mesh
    ranks = mesh.mesh.flatten().tolist()
    if mesh.ndim != 1 or not are_consecutive(ranks):
        raise UserError(
            f"got a model sharded over ranks {mesh.mesh.tolist()}, expected one dimension of consecutive ranks; use"
            ' mesh = init_device_mesh(device, (replicas, shards), mesh_dim_names=("replica", "shard")) and'
            ' fully_shard(model, mesh=mesh["shard"])'
        )
    distributed: Any = (one for model in models for one in model.parameters() if is_sharded(one))
    if any(not placement.is_shard() for one in distributed for placement in one.placements):
        raise UserError("tensor parallelism is not supported; shard the model only with fully_shard")
    return Shard(mesh.get_local_rank(), len(ranks), mesh.get_group())


def padded_shape(parameter: Any) -> torch.Size:
    """Shape of the largest local shard of a parameter, to which FSDP2 pads all others."""
    (placement,) = parameter.placements
    shape = list(parameter.shape)
    shape[placement.dim] = -(-shape[placement.dim] // parameter.device_mesh.size())
    return torch.Size(shape)


def replace_memory(model: nn.Module, shards: Sequence[tuple[Any, Tensor]]) -> None:
    """Let FSDP2 compute with new memory of its local shards.

    Args:
        shards: each sharded parameter, and the new memory of its local shard with room for the padding.
    """
    shapes = [parameter._local_tensor.shape for parameter, _ in shards]
    for parameter, padded in shards:
        parameter._local_tensor.data = padded
    apply: Any = model._apply
    apply(lambda tensor: tensor)  # as after `.to()`, FSDP2 renews its own references to the memory
    for (parameter, padded), shape in zip(shards, shapes, strict=True):
        parameter._local_tensor.data = padded[tuple(map(slice, shape))]


def reshard(model: nn.Module) -> None:
    """Let FSDP2 gather all weights again, although a forward pass without gradients has left some in place."""
    fsdp = sys.modules.get("torch.distributed.fsdp")  # not imported, for the reason in `is_sharded`
    if fsdp is not None:
        for module in model.modules():
            if isinstance(module, fsdp.FSDPModule):
                module.reshard()


def average_gradients(model: nn.Module, group: dist.ProcessGroup | None, replicas: int) -> None:
    """Let FSDP2 average the gradients of every local shard over a group of replicas."""
    from torch.distributed.fsdp import FSDPModule

    def average(gradient: Tensor) -> None:
        if gradient.device.type != "cpu":
            # FSDP2 has allocated it on another stream, where it would reuse the memory before this one has finished.
            gradient.record_stream(torch.accelerator.current_stream(gradient.device))
        dist.all_reduce(gradient, group=group)
        gradient.div_(replicas)

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_all_reduce_hook(average)
