"""Helpers for model replicas that FSDP2 shards over several ranks.

Shard i of each replica exchanges only with shard i of the other replicas, as a separate job, so no rank ever needs the
whole model. FSDP2 splits every parameter along its first dimension, so each shard is contiguous.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gosgd.utils.errors import UserError

INTRA_WORKER_TIMEOUT = timedelta(hours=2)
"""Collective timeout among one worker's ranks. It is long because they may wait while one rank evaluates alone."""


def is_sharded(tensor: Tensor) -> bool:
    """Whether a tensor is distributed over several ranks."""
    # Importing DTensor is slow. If its module has not been imported yet, no tensor can be a DTensor.
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_part(tensor: Any) -> Tensor:
    """Return the local shard of a DTensor, or a regular tensor unchanged."""
    local_shard: Tensor = tensor._local_tensor if is_sharded(tensor) else tensor
    return local_shard


class TensorSlice(NamedTuple):
    """A contiguous slice of a larger tensor, beginning at the flat offset `start`."""

    start: int
    tensor: Tensor


class ShardedTensorSlices(NamedTuple):
    """The global shape and dtype of a sharded tensor, and the slices that this rank holds."""

    shape: torch.Size
    dtype: torch.dtype
    parts: Sequence[TensorSlice]


def describe_shards(tensor: Any) -> ShardedTensorSlices:
    """Describe a DTensor by its global shape, its local shard and the shard's offset."""
    local_shard = tensor._local_tensor
    return ShardedTensorSlices(
        tensor.shape, tensor.dtype, [TensorSlice(_row_offset(tensor) * local_shard[:1].numel(), local_shard)]
    )


def sum_over_shards(total: Tensor, parameter: Any) -> Tensor:
    """All-reduce `total` over the ranks that shard `parameter`. This is a no-op for an unsharded parameter."""
    if is_sharded(parameter):
        dist.all_reduce(total, group=parameter.device_mesh.get_group())
    return total


def shard_like(parameter: Any, whole: Any) -> Any:
    """Shard a full tensor like the DTensor `parameter`. Non-tensors and tensors of other shapes are returned as is."""
    if not is_sharded(parameter) or not isinstance(whole, Tensor) or whole.shape != parameter.shape:
        return whole
    from torch.distributed.tensor import DTensor

    row_offset = _row_offset(parameter)
    local_shard = whole[row_offset : row_offset + len(parameter._local_tensor)].clone()
    mesh, placements = parameter.device_mesh, parameter.placements
    shape, strides = parameter.shape, parameter.stride()
    return DTensor.from_local(local_shard, mesh, placements, run_check=False, shape=shape, stride=strides)


def _row_offset(parameter: Any) -> int:
    """Return the row offset of this rank's shard in the full tensor."""
    row_offset: int = padded_shape(parameter)[0] * parameter.device_mesh.get_local_rank()
    return min(row_offset, len(parameter))


@dataclass(frozen=True)
class Shard:
    """This process's position in a multi-process worker, whose model is sharded or replicated."""

    index: int = 0  # rank of this process within the worker
    count: int = 1  # number of processes in the worker
    group: dist.ProcessGroup | None = None  # the worker's process group, or None for the default group
    start: str = ""  # id that changes whenever `gosgd train` restarts this worker; empty with other launchers
    others: tuple[int, ...] = ()  # PIDs of the processes that this process has spawned

    def agree(self, *numbers: int) -> list[int]:
        """Broadcast integers from shard 0 to all processes of this worker."""
        return [int(number) for number in self.sum(*(numbers if self.index == 0 else [0] * len(numbers)))]

    def any(self, condition: bool) -> bool:
        """All-reduce a logical OR over this worker's processes if gosgd launched them; otherwise return `condition`."""
        return self.sum(condition)[0] > 0 if self.start else condition

    def sum(self, *numbers: float) -> list[float]:
        """All-reduce numbers over the worker's processes, on the CPU to avoid a GPU synchronization."""
        if self.count == 1:
            return [*numbers]
        total = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        dist.all_reduce(total, group=self.group)
        return total.tolist()

    def broadcast_flag_async(self, value: bool, device: torch.device) -> tuple[Tensor, dist.Work]:
        """Broadcast a bool asynchronously from shard 0."""
        flag = torch.tensor([value], dtype=torch.int32, device=device)
        work = dist.broadcast(flag, group=self.group, group_src=0, async_op=True)
        assert work is not None
        return flag, work

    def group_with_replicas(
        self, replicas: int, backend: str | None = None, timeout: timedelta | None = None, high_priority: bool = False
    ) -> dist.ProcessGroup:
        """Create a process group of the ranks that hold the same shard in each replica. Every rank must call this."""
        ranks = [[replica * self.count + index for replica in range(replicas)] for index in range(self.count)]
        return create_subgroups(ranks, timeout, backend, high_priority)


def create_replica_group(count: int, timeout: timedelta | None = None) -> dist.ProcessGroup:
    """Split the world into groups of `count` consecutive ranks and return this rank's group. All ranks must call it."""
    ranks = torch.arange(dist.get_world_size(), device="cpu").view(-1, count).tolist()
    group = dist.group.WORLD if len(ranks) == 1 else create_subgroups(ranks, timeout)
    assert group is not None
    return group


def are_consecutive(ranks: list[int]) -> bool:
    """Return whether the ranks are consecutive and start at a multiple of their count."""
    return ranks == list(range(ranks[0], ranks[0] + len(ranks))) and ranks[0] % len(ranks) == 0


def create_subgroups(
    ranks: list[list[int]], timeout: timedelta | None = None, backend: str | None = None, high_priority: bool = False
) -> dist.ProcessGroup:
    """Create a process group for each list of ranks, and return this rank's group. Every rank must call this.

    The backend and timeout default to the default group's. torch would otherwise use a timeout of 10 minutes for NCCL
    and 30 minutes for gloo. `high_priority` applies to the CUDA stream of an NCCL group.
    """
    world_group: Any = dist.group.WORLD
    if timeout is None:
        # torch has no public API for reading a process group's timeout.
        timeout = world_group._get_backend(world_group._device_types[0]).options._timeout
    groups: list[dist.ProcessGroup] = []
    for group_ranks in ranks:
        options = None
        if high_priority and "nccl" in (backend or dist.get_backend_config()):
            options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
            options._timeout = timeout  # torch warns if the two timeouts differ
        groups.append(cast(dist.ProcessGroup, dist.new_group(group_ranks, timeout, backend, options)))
    return next(group for group, group_ranks in zip(groups, ranks, strict=True) if dist.get_rank() in group_ranks)


def find_shard(models: Sequence[nn.Module]) -> Shard | None:
    """Return this process's position in a model sharded with `fully_shard`, or None for an unsharded model.

    Raises:
        UserError: a replica's ranks are not consecutive (so they may span hosts), or other parallelism is used.
    """
    for model in models:
        reshard(model)  # FSDP2's all-gathered parameters are plain tensors, so the model would look unsharded
    parameters = (parameter for model in models for parameter in model.parameters())
    sharded_param: Any = next(filter(is_sharded, parameters), None)
    if sharded_param is None:
        return None
    mesh = sharded_param.device_mesh
    ranks = mesh.mesh.flatten().tolist()
    if mesh.ndim != 1 or not are_consecutive(ranks):
        raise UserError(
            f"got a model sharded over ranks {mesh.mesh.tolist()}, expected one dimension of consecutive ranks; use"
            ' mesh = init_device_mesh(device, (replicas, shards), mesh_dim_names=("replica", "shard")) and'
            ' fully_shard(model, mesh=mesh["shard"])'
        )
    sharded_params: Any = (param for model in models for param in model.parameters() if is_sharded(param))
    if any(not placement.is_shard() for param in sharded_params for placement in param.placements):
        raise UserError("tensor parallelism is not supported; shard the model only with fully_shard")
    return Shard(mesh.get_local_rank(), len(ranks), mesh.get_group())


def padded_shape(parameter: Any) -> torch.Size:
    """Shape of the largest local shard of a parameter, to which FSDP2 pads all others."""
    (placement,) = parameter.placements
    shape = list(parameter.shape)
    shape[placement.dim] = -(-shape[placement.dim] // parameter.device_mesh.size())
    return torch.Size(shape)


def replace_shard_storage(model: nn.Module, shards: Sequence[tuple[Any, Tensor]]) -> None:
    """Move FSDP2's local shards to new storage. `shards` holds (parameter, padded new tensor) pairs."""
    shapes = [parameter._local_tensor.shape for parameter, _ in shards]
    for parameter, padded_shard in shards:
        parameter._local_tensor.data = padded_shard
    apply_to_tensors: Any = model._apply
    apply_to_tensors(lambda tensor: tensor)  # a no-op `Module._apply` makes FSDP2 pick up the shards' new storage
    for (parameter, padded_shard), shape in zip(shards, shapes, strict=True):
        parameter._local_tensor.data = padded_shard[tuple(map(slice, shape))]


def reshard(model: nn.Module) -> None:
    """Free any gathered weights left by a no-grad forward pass, so that FSDP2 all-gathers the current shards."""
    fsdp = sys.modules.get("torch.distributed.fsdp")  # avoid the slow import if FSDP is not in use
    if fsdp is not None:
        for module in model.modules():
            if isinstance(module, fsdp.FSDPModule):
                module.reshard()


def average_gradients(
    model: nn.Module,
    group: dist.ProcessGroup | None,
    replicas: int,
    timed: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> None:
    """Let FSDP2 average the gradients of every local shard over a group of replicas."""
    from torch.distributed.fsdp import FSDPModule

    def average_hook(gradient: Tensor) -> None:
        if gradient.device.type != "cpu":
            # FSDP2 allocated the gradient on another stream, which could reuse the memory before the all-reduce ends.
            gradient.record_stream(torch.accelerator.current_stream(gradient.device))
        with timed() if gradient.is_cpu else nullcontext():  # a GPU waits only at the end of the backward pass
            dist.all_reduce(gradient, group=group)
        gradient.div_(replicas)

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_all_reduce_hook(average_hook)
