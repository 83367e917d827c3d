"""Fully synchronous SGD: gradients are averaged at every step (thesis alg. 1).

Every row of the mixing matrix is (0, 1/M, ..., 1/M): for plain SGD, averaging gradients equals averaging weights.
Floating-point buffers, such as batch-norm statistics, are also averaged at every step.
"""

from collections.abc import Sequence
from functools import cached_property, partial
from typing import Any, ClassVar, Literal

from torch import Tensor, nn

from gosgd.gossip.communication_matrices import CENTER, Average, Schedule, SyncMixing, worker_rows
from gosgd.gossip.compression.ddp_hooks import GradientCompression
from gosgd.gossip.compression.ddp_options import HookOptions, PowerSGDOptions, parse_hook_options
from gosgd.gossip.compression.loading import NO_COMPRESSION
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.method_config import CollectiveConfig
from gosgd.gossip.runtime.devices.data_parallel import data_parallel
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.simulation.central_all_reduce import central_average_hook
from gosgd.gossip.weights.added_tensors import OPTIMIZER_COPY, REASON_MODIFIED, REASON_OUTSIDE_MODEL
from gosgd.gossip.weights.sharded_replicas import average_gradients
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.utils.errors import UserError


class FullySyncConfig(CollectiveConfig):
    """Options of `fully_sync`, which averages gradients at every step with DDP.

    Attributes:
        find_unused_parameters: as in DDP, allow parameters that get no gradient in a step. This adds overhead, and does
            not work with regularizers that have parameters.
        compress: a DDP communication hook: `bfloat16`, `float16`, or `powersgd` with the options `rank`, `start_step`
            and `dtype`.
    """

    method: Literal["fully_sync"] = "fully_sync"
    find_unused_parameters: bool = False
    compress: Any = None
    averages_gradients: ClassVar[bool] = True
    not_shared: ClassVar[tuple[str, ...]] = (*CollectiveConfig.not_shared, "compress")

    @classmethod
    def long_form(cls, key: str, value: Any) -> Any:
        return {"name": value} if key == "compress" and isinstance(value, str) else value

    def hook_options(self) -> HookOptions | None:
        if self.compress in NO_COMPRESSION:
            return None
        return parse_hook_options(self.compress)

    def check(self, workers: int) -> None:
        if (hook := self.hook_options()) is not None and self.trace != "off":
            raise UserError(
                f"exchange.compress: got {hook.name} with trace={self.trace}, expected only one of them: compressed"
                " gradients cannot be replayed"
            )

    def check_unsharded(self) -> None:
        if (hook := self.hook_options()) is not None:
            raise UserError(
                f"exchange.compress: got {hook.name} with a sharded model, expected whole replicas, because FSDP2 does"
                " not run DDP's communication hooks; remove compress, or use train.replicate instead of train.shard"
            )

    def copies(self, dimension: int) -> float:
        hook = self.hook_options()  # PowerSGD has the old and the new error feedback, and two copies of the gradients
        return 4.0 if isinstance(hook, PowerSGDOptions) else 0.5 if hook else 0.0

    def exchanges(self, workers: int) -> Schedule:
        return [SyncMixing("every step", Average(worker_rows(workers), CENTER), always=True)]


@METHODS.register(FullySyncConfig)
class FullySync(Collective):
    """Gradient averaging by torch's DistributedDataParallel, which overlaps it with the backward pass."""

    Options = FullySyncConfig
    options: FullySyncConfig
    # All workers must start from equal weights, because averaging gradients never removes a difference.
    traits = LockstepTraits(equal_weights=True, shards=True, averages_published=False)
    _is_ddp_wrapped = False
    _extra_bytes = 0  # compared with one all-reduce of all gradients in each step
    reduced_gradients: Sequence[Sequence[Tensor]] | None = None
    """For each backward pass of this step, the parameters that DDP has all-reduced. None: all of them, once."""

    @cached_property
    def compression(self) -> GradientCompression | None:
        """The hooks of `compress`, for every DDP wrapper of this process."""
        if (hook := self.options.hook_options()) is None:
            return None
        if self.job.workers == 1:  # an all-reduce within one worker is part of that worker's computation
            return GradientCompression(hook)
        return GradientCompression(hook, partial(self.job.clock.recorder.during, "exchange"))

    def wrap(self, model: nn.Module) -> nn.Module:
        """Wrap the model in DDP. For a single worker or a sharded model, return it unchanged."""
        self.expect_averaged_gradients()
        if self.job.workers == 1 or self.job.shard is not None:
            return model
        find_unused = self.options.find_unused_parameters
        ddp_model = data_parallel(model, self.modules[1:], self.group, find_unused, self.compression)
        if self.job.is_large_simulation and self.flat.vector.is_cpu and self.compression is None:
            ddp_model.register_comm_hook(self.group, central_average_hook)
        return ddp_model

    def expect_averaged_gradients(self) -> None:
        """Join the process group, and record that the caller will wrap the model in DDP."""
        self._is_ddp_wrapped = True
        self.join_group()

    def _weights_ready(self) -> None:
        """Configure FSDP2 to average the gradients of a sharded model over all replicas."""
        super()._weights_ready()
        self.added.harmless_reasons = {
            REASON_MODIFIED,
            OPTIMIZER_COPY,
        }  # do not warn that such tensors are not averaged, because all workers change them identically
        self.added.stopping_reasons.discard(REASON_OUTSIDE_MODEL)  # master weights get averaged gradients
        if self.job.shard is not None:
            self.options.check_unsharded()
            self._is_ddp_wrapped = True
            timed = partial(self.job.clock.recorder.during, "exchange")
            for module in self.modules:
                average_gradients(module, self.group, self.job.workers, timed)

    def step(self) -> None:
        """Count the step and average the buffers; DDP averaged the gradients in the backward pass.

        Raises:
            UserError: the model was never wrapped, so no gradient was averaged.
        """
        self._check_wrapped()
        self.count_step()
        buffers = self.flat.vector[self.flat.parameter_size :]
        extra_bytes = self._report_all_reduces(buffers) - self._parameter_bytes
        self._extra_bytes += extra_bytes
        self.job.clock.recorder.all_reduce(self.job.rank, self.job.workers, self._model_bytes + extra_bytes)
        if self.job.workers > 1 and len(buffers):
            self._all_reduce(buffers).div_(self.job.workers)
            self.flat.write_back(slice(self.flat.parameter_size, self.flat.dimension))
        self._record_collective_move("average")

    def _check_wrapped(self) -> None:
        if self.job.workers > 1 and not (self.compression.hooks if self.compression else self._is_ddp_wrapped):
            raise UserError(
                "fully_sync averages no gradients unless the model is wrapped; call `model = exchange.wrap(model)`"
                " before the training loop"
            )

    def _report_all_reduces(self, buffers: Tensor) -> int:
        """Report this step's all-reduces to the clock, and return the bytes of those of gradients."""
        clock, compression, passes = self.job.clock, self.compression, self.reduced_gradients
        nbytes = self._parameter_bytes if passes is None else sum(one.nbytes for each in passes for one in each)
        sent_bytes = nbytes
        if compression is not None:
            hook, buckets = compression.options, compression.take_buckets()
            sent_bytes = sum(sum(hook.all_reduces(*bucket)) for bucket in buckets)
            if isinstance(hook, PowerSGDOptions):
                clock.all_reduce_powersgd(hook, buckets, buffers)
                return sent_bytes
        if clock.simulated:
            if passes is None:
                modules = nn.ModuleList(self.modules)
                passes = [list(filter(self.flat.exchanges, modules.parameters()))]
            for parameters in filter(None, passes):
                clock.all_reduce_gradients(reversed(parameters), sent_bytes / nbytes)
        clock.all_reduce(buffers.nbytes)
        return sent_bytes

    def state_dict(self) -> dict[str, Any]:
        """Return the state of `compress`. PowerSGD's error feedback differs between workers, so each saves its own."""
        return {} if self.compression is None else {"compression": self.compression.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state from `state_dict`. With `compress`, call `wrap` first."""
        super().load_state_dict({key: value for key, value in state.items() if key != "compression"})
        if self.compression is not None and "compression" in state:
            self._check_wrapped()
            self.compression.load_state_dict(state["compression"])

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
        return {"sent_bytes": self.counter.process_steps * step_bytes + extra_bytes}
