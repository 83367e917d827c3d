"""Fully synchronous SGD: gradients are averaged at every step (thesis alg. 1).

Every row of K is (0, 1/M, ..., 1/M): for plain SGD, averaging gradients equals averaging weights.
Floating-point buffers, such as batch-norm statistics, are also averaged at every step.
"""

from __future__ import annotations

import inspect
from typing import Any, ClassVar, Literal

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.configs.support.errors import UserError
from gosgd.gossip.communication_matrices import CENTER, Average, Schedule, Together, all_workers
from gosgd.gossip.devices.sharded_replicas import average_gradients
from gosgd.gossip.lifecycle.coordination import CollectiveCoordination, Coordination
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.weights.further_tensors import CHANGED, KEPT

# `step` averages buffers; DDP would broadcast those of rank 0 in every forward pass. torch 2.13 renamed the option.
_DDP_OPTIONS = inspect.signature(DistributedDataParallel).parameters
_NO_BUFFER_BROADCAST: dict[str, Any] = {
    "forward_sync_buffers" if "forward_sync_buffers" in _DDP_OPTIONS else "broadcast_buffers": False
}


class _ModelWithOthers(nn.Module):
    """A model and other trained modules, as one module for DDP."""

    def __init__(self, model: nn.Module, others: list[nn.Module]) -> None:
        super().__init__()
        self.model = model
        self.others = nn.ModuleList(others)

    def forward(self, *inputs: Any, **options: Any) -> Any:
        return self.model(*inputs, **options)


class FullySyncConfig(MethodConfig):
    """Options of `fully_sync`.

    Attributes:
        find_unused_parameters: whether steps may leave parameters without a gradient, for example in layers that are
            skipped at random. This takes some time, and does not work with regularizers that have parameters.
    """

    method: Literal["fully_sync"] = "fully_sync"
    find_unused_parameters: bool = False
    averages_gradients: ClassVar[bool] = True

    def exchanges(self, workers: int) -> Schedule:
        """All workers and w~ take the mean of the workers after every step."""
        return [Together("every step", Average(all_workers(workers), CENTER), always=True)]


@METHODS.register(FullySyncConfig)
class FullySync(Collective):
    """Gradient averaging by torch's DistributedDataParallel, which overlaps it with the backward pass."""

    Options = FullySyncConfig
    options: FullySyncConfig
    averages_published = False
    _wrapped = False

    def _coordination(self) -> Coordination:
        # Equal gradients keep the models equal only if they start equal.
        return CollectiveCoordination(self, equal_weights=True)

    def wrap(self, model: nn.Module) -> nn.Module:
        """Return the exchanged modules in DDP. For one worker or a sharded model, return the model itself."""
        self._wrapped = True
        self.join_group()
        if self.job.workers == 1 or self.job.shard is not None:
            return model
        whole = _ModelWithOthers(model, self._other_modules) if self._other_modules else model
        unused = self.options.find_unused_parameters
        return DistributedDataParallel(
            whole, find_unused_parameters=unused, gradient_as_bucket_view=True, **_NO_BUFFER_BROADCAST
        )

    def _weights_ready(self) -> None:
        """From now on FSDP2 averages the gradients of a sharded model over all replicas."""
        super()._weights_ready()
        self._further.harmless = {CHANGED, KEPT}  # all workers compute them from the same weights
        if self.job.shard is not None:
            self._wrapped = True
            for module in (self._model, *self._other_modules):
                average_gradients(module, self.group, self.job.workers)

    def step(self) -> None:
        """Count the step and average the buffers; DDP averaged the gradients in the backward pass.

        Raises:
            UserError: the model was never wrapped, so no gradient was averaged.
        """
        if self.job.workers > 1 and not self._wrapped:
            raise UserError(
                "got a step of fully_sync without its wrapper, expected the loop to call"
                " `model = exchange.wrap(model)` first; else no gradient is averaged"
            )
        self.count_step()
        buffers = self.flat.vector[self.flat.parameter_size :]
        if self.job.workers > 1 and len(buffers):
            dist.all_reduce(buffers, group=self.group)
            buffers.div_(self.job.workers)
        self._record_collective_move("average")
