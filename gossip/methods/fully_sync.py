"""Fully synchronous SGD: gradients are averaged at every step (thesis alg. 1).

Every row of the mixing matrix is (0, 1/M, ..., 1/M): for plain SGD, averaging gradients equals averaging weights.
Floating-point buffers, such as batch-norm statistics, are also averaged at every step.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from typing import ClassVar, Literal

from torch import Tensor, nn

from gosgd.gossip.communication_matrices import CENTER, Average, Schedule, SyncMixing, worker_rows
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.method_config import CollectiveConfig
from gosgd.gossip.runtime.devices.data_parallel import data_parallel
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.simulation.central_all_reduce import central_average_hook
from gosgd.gossip.weights.added_tensors import OPTIMIZER_COPY, REASON_MODIFIED
from gosgd.gossip.weights.sharded_replicas import average_gradients
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.utils.errors import UserError


class FullySyncConfig(CollectiveConfig):
    """Options of `fully_sync`, which averages gradients at every step with DDP.

    Attributes:
        find_unused_parameters: as in DDP, allow parameters that get no gradient in a step. This adds overhead, and does
            not work with regularizers that have parameters.
    """

    method: Literal["fully_sync"] = "fully_sync"
    find_unused_parameters: bool = False
    averages_gradients: ClassVar[bool] = True

    def exchanges(self, workers: int) -> Schedule:
        return [SyncMixing("every step", Average(worker_rows(workers), CENTER), always=True)]


@METHODS.register(FullySyncConfig)
class FullySync(Collective):
    """Gradient averaging by torch's DistributedDataParallel, which overlaps it with the backward pass."""

    Options = FullySyncConfig
    options: FullySyncConfig
    # All workers must start from equal weights, because averaging gradients never removes a difference.
    kind = LockstepTraits(equal_weights=True, shards=True, averages_published=False)
    _is_ddp_wrapped = False
    _extra_bytes = 0  # compared with one all-reduce of all gradients in each step
    reduced_gradients: Sequence[Sequence[Tensor]] | None = None
    """For each backward pass of this step, the parameters that DDP has all-reduced. None: all of them, once."""

    def wrap(self, model: nn.Module) -> nn.Module:
        """Wrap the model in DDP. For a single worker or a sharded model, return it unchanged."""
        self.expect_averaged_gradients()
        if self.job.workers == 1 or self.job.shard is not None:
            return model
        ddp_model = data_parallel(model, self._other_modules, self.group, self.options.find_unused_parameters)
        if self.job.is_large_simulation and self.flat.vector.is_cpu:
            ddp_model.register_comm_hook(self.group, central_average_hook)
        return ddp_model

    def expect_averaged_gradients(self) -> None:
        """Join the process group, and record that the caller will wrap the model in DDP."""
        self._is_ddp_wrapped = True
        self.join_group()

    def _weights_ready(self) -> None:
        """Configure FSDP2 to average the gradients of a sharded model over all replicas."""
        super()._weights_ready()
        self._runtime.added.harmless_reasons = {
            REASON_MODIFIED,
            OPTIMIZER_COPY,
        }  # do not warn that such tensors are not averaged, because all workers change them identically
        if self.job.shard is not None:
            self._is_ddp_wrapped = True
            timed = partial(self.job.clock.recorder.during, "exchange")
            for module in (self._model, *self._other_modules):
                average_gradients(module, self.group, self.job.workers, timed)

    def step(self) -> None:
        """Count the step and average the buffers; DDP averaged the gradients in the backward pass.

        Raises:
            UserError: the model was never wrapped, so no gradient was averaged.
        """
        if self.job.workers > 1 and not self._is_ddp_wrapped:
            raise UserError(
                "fully_sync averages no gradients unless the model is wrapped; call `model = exchange.wrap(model)`"
                " before the training loop"
            )
        self.count_step()
        buffers = self.flat.vector[self.flat.parameter_size :]
        passes = self.reduced_gradients
        extra_bytes = 0
        if passes is not None:
            extra_bytes = sum(parameter.nbytes for one in passes for parameter in one) - self._parameter_bytes
        self._extra_bytes += extra_bytes
        self.job.clock.recorder.all_reduce(self.job.rank, self.job.workers, self._model_bytes + extra_bytes)
        if self.job.clock.simulated:
            if passes is None:
                modules = nn.ModuleList([self._model, *self._other_modules])
                passes = [[parameter for parameter in modules.parameters() if parameter in self.flat]]
            for parameters in filter(None, passes):
                self.job.clock.all_reduce_gradients(reversed(parameters))
            self.job.clock.all_reduce(buffers.nbytes)
        if self.job.workers > 1 and len(buffers):
            self._all_reduce(buffers).div_(self.job.workers)
            self.flat.write_back(slice(self.flat.parameter_size, self.flat.dimension))
        self._record_collective_move("average")

    @contextlib.contextmanager
    def broadcast_weights(self, source: int, weights: Tensor | None) -> Iterator[None]:
        yield  # nothing to broadcast, because all workers have identical weights

    @cached_property
    def _parameter_bytes(self) -> int:
        return sum(shape.numel() for shape in self.flat.parameter_shapes.values()) * self.flat.vector.itemsize

    @cached_property
    def _model_bytes(self) -> int:
        vector = self.flat.vector
        return vector.nbytes - len(self.flat.padding_indices()) * vector.itemsize  # DDP's buckets have no padding

    def stats(self) -> dict[str, float | None]:
        """Return the bytes that this worker has sent in the all-reduces of gradients and buffers."""
        sizes = self._model_bytes, self._extra_bytes
        step_bytes, extra_bytes = (all_reduce_bytes(size, self.job.workers) for size in sizes)
        return {"sent_bytes": self._process_steps * step_bytes + extra_bytes}
