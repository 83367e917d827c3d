"""A worker of several processes that hold equal copies of the model and average their gradients with DDP.

Only the worker's first process joins the job, with an ordinary `Exchange`, and broadcasts the resulting weight changes
to the other processes. Peers therefore see one worker that sends one copy of the weights, whatever its process count.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.compression.ddp_hooks import GradientCompression
from gosgd.gossip.methods.base import Exchange, implementation
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.fully_sync import FullySync, FullySyncConfig
from gosgd.gossip.methods.gosgd.exchange import GoSGD
from gosgd.gossip.methods.matrix.exchange import MatrixExchange
from gosgd.gossip.methods.p2p import PeerToPeer
from gosgd.gossip.rules.execution.parameter_vectors import ParameterVectors
from gosgd.gossip.rules.execution.update_hook import UpdateHook
from gosgd.gossip.runtime.devices.data_parallel import data_parallel
from gosgd.gossip.runtime.devices.plain_broadcast import broadcast_plain, receive_state, send_state
from gosgd.gossip.runtime.health.recovery import DivergedError
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling
from gosgd.gossip.weights.optimizer_hooks import register_eager_pre_hook
from gosgd.gossip.weights.optimizer_state import reset_state
from gosgd.gossip.weights.sharded_replicas import INTRA_WORKER_TIMEOUT, Shard, are_consecutive, find_shard
from gosgd.gossip.weights.weight_means import average_in_group
from gosgd.utils.errors import UserError

_BROADCAST_ERRORS = (UserError, DivergedError, JobOverError, TimeoutError)


class Replication:
    """Makes a DDP group act as one worker: its first process exchanges weights and broadcasts them to the rest.

    All processes must make the same calls in the same order.

    Args:
        group: the worker's DDP process group. With a synchronous method, the default group must span the whole job.
        job: the job that the first process joins; by default it is read from the environment.
        seed: the seed of the exchange method's random choices.
        allow: the names of checks that do not stop this job.
        options: keyword arguments for `method.Options`.

    Attributes:
        exchange: the worker's `Exchange` in the first process, and None in the other processes.
        shard: this process's index within the worker.
        rank, workers: the worker's rank in the job, and the number of workers.

    Raises:
        UserError: the method, an option, the model or the process group is not supported.
    """

    def __init__(
        self,
        method: type[Exchange],
        model: nn.Module | Sequence[nn.Module],
        group: dist.ProcessGroup,
        *,
        job: Job | None = None,
        seed: int = 0,
        allow: Sequence[str] = (),
        **options: Any,
    ) -> None:
        self.options = method.Options.of(**options)
        method = implementation(method, self.options)
        self.modules = [model] if isinstance(model, nn.Module) else list(model)
        if not method.traits.supports_replication():
            raise UserError(
                f"{method.__name__} does not support a worker of several processes; use one process per worker, or"
                " another method"
            )
        if self.options.local_patterns():
            raise UserError(
                "exchange.local: got several processes per worker, expected one; remove exchange.local, or use one"
                " process per worker"
            )
        if find_shard(self.modules) is not None:
            raise UserError(
                "got process_group= with a model sharded with fully_shard, expected only one of them: the ranks of a"
                " sharded model already form one worker; remove process_group="
            )
        self._group = group
        self._cpu_group = _with_cpu_backend(group)
        self.shard = Shard(group.rank(), group.size(), self._cpu_group)
        if job is None:
            self._check_ranks()
        self._hooks: list[RemovableHandle] = []
        self._update_hooks: list[UpdateHook] = []
        self._lr_factor = 1.0
        self._recovery_count = 0
        self._optimizers: list[Optimizer] = []
        self.exchange: Exchange | None = None
        self.rank, self.workers, fingerprint = self._run_on_first_process(
            lambda: self._build_exchange(method, job, seed, {"allow": allow, **options}), self._broadcast
        )
        self.flat = FlatParameters(model) if self.exchange is None else self.exchange.flat
        self.compression = self.exchange.compression if isinstance(self.exchange, FullySync) else None
        if not self.exchange and isinstance(self.options, FullySyncConfig) and (hook := self.options.hook_options()):
            self.compression = GradientCompression(hook)
        self._lr_scaling = LearningRateScaling(lambda: self._lr_factor, self.flat)
        if any(self.shard.sum(self.flat.fingerprint != fingerprint)):
            self.abandon()
            raise UserError(
                "got different models in the processes of a worker, expected the same model on every rank of"
                " process_group"
            )
        if method.traits.steps_together and self.workers > 1:
            cross_worker_group = self.shard.group_with_replicas(self.workers, timeout=self.options.collective_timeout())
            if issubclass(method, Collective):
                side_groups = method.create_side_groups(self.options, self.shard, self.workers)
                if isinstance(self.exchange, Collective):
                    self.exchange.group, self.exchange.side_groups = cross_worker_group, side_groups
        runner = self.exchange.rule_runner if isinstance(self.exchange, MatrixExchange | GoSGD | PeerToPeer) else None
        if runner is not None:
            runner.after_gradient = self._share_rule_gradient
        self._rule_has_update_hook, self._rule_changes_gradient = self._broadcast(
            (False, False) if runner is None else (runner.hooks_updates, runner.overrides("gradient"))
        )
        if self.exchange is None:  # find the optimizer whose LR must be scaled, in case `overlap` is never called
            self._lr_scaling.search(parameter for module in self.modules for parameter in module.parameters())

    def _check_ranks(self) -> None:
        """Check that the DDP group has consecutive ranks, since the worker's index is global rank // group size."""
        ranks = dist.get_process_group_ranks(self._group)
        if not are_consecutive(ranks):
            raise UserError(
                f"got process_group= with ranks {ranks}, expected consecutive ones, as dist.new_subgroups(N) gives them"
            )
        if dist.get_world_size() % len(ranks):
            raise UserError(
                f"got process_group= of {len(ranks)} ranks, expected a divisor of the world size"
                f" {dist.get_world_size()}"
            )

    def _build_exchange(
        self, method: type[Exchange], job: Job | None, seed: int, options: dict[str, Any]
    ) -> tuple[int, ...]:
        """Build the `Exchange` through which this process represents the whole multi-process worker."""
        job = dataclasses.replace(job or Job.from_environment(self.shard), shard=None)
        self.exchange = method(self.modules, job=job, seed=seed, **options)
        self.exchange.added.exchanges_added_tensors = False
        return job.rank, job.workers, self.exchange.flat.fingerprint

    def wrap(self, model: nn.Module, find_unused_parameters: bool = False) -> nn.Module:
        """Wrap the model in DDP over this worker's processes, or over all processes of the job with `fully_sync`."""
        if not isinstance(self.options, FullySyncConfig):
            return data_parallel(model, self.modules[1:], self._group, find_unused_parameters)
        if isinstance(self.exchange, FullySync):
            self.exchange.expect_averaged_gradients()
        group = self._group if self.workers == 1 else None
        find_unused = find_unused_parameters or self.options.find_unused_parameters
        return data_parallel(model, self.modules[1:], group, find_unused, self.compression)

    def gather_compression_states(self) -> list[dict[str, Any]]:
        """Return the other processes' states of `compress` in the first. Each may be as large as the model."""
        if self.compression is None:
            return []
        if self.exchange is None:
            send_state(self.compression.state_dict(), self._cpu_group, 0)
            return []
        return [receive_state(self._cpu_group, source) for source in range(1, self.shard.count)]

    def scatter_compression_states(self, states: Sequence[dict[str, Any]]) -> None:
        """Restore `gather_compression_states`, after the first process's own state. That one replaces any missing."""
        if self.compression is None:
            return
        if self.exchange is None:
            self.compression.load_state_dict(receive_state(self._cpu_group, 0))
            return
        for index in range(self.shard.count - 1):
            state = states[index] if index < len(states) else self.compression.state_dict()
            send_state(state, self._cpu_group, index + 1)

    def overlap(self, optimizer: Optimizer) -> None:
        """Register an optimizer, so that peers' weights can be merged just before its step. See `Exchange.overlap`."""
        if optimizer in self._optimizers:
            return
        self._optimizers.append(optimizer)
        if self.exchange is None:
            self._lr_scaling.end_search()
            self._lr_scaling.attach(optimizer)
            if self._rule_has_update_hook:  # join rank 0's gradient broadcast even if `GradScaler` skips the step
                self._update_hooks.append(UpdateHook(optimizer, self._share_rule_gradient))
        else:
            self.exchange.overlap(optimizer)
        self._hooks.append(register_eager_pre_hook(optimizer, lambda *_: self.share()))

    @torch.no_grad()
    def _share_rule_gradient(self) -> None:
        """Broadcast the gradients as modified by the user's `UpdateRule`, which runs only on DDP rank 0."""
        if self._rule_changes_gradient:
            vectors = ParameterVectors(self.flat)
            gradient = vectors.gradient()
            dist.broadcast(gradient, group=self._group, group_src=0)
            if self.exchange is None:
                vectors.set_gradient(gradient)

    def average_buffers(self) -> None:
        """Average the buffers, such as the statistics of batch normalization. Call this after each local step."""
        flat = self.flat
        flat.check()
        buffer_slice = slice(flat.parameter_size, flat.dimension)
        if flat.dimension > flat.parameter_size:
            # Sum in float64: rounding or overflow in the weights' dtype would alter constant buffers.
            buffers_fp64 = flat.vector[buffer_slice].to(torch.float64)
            flat.vector[buffer_slice].copy_(average_in_group(buffers_fp64, self._group, self.shard.count))
            flat.write_back(buffer_slice)

    def share[Result](self, value: Result | None = None) -> Result:
        """Broadcast `value`, and any weights that the exchange has changed, from this worker's DDP rank 0.

        This blocks, but does not synchronize GPUs. `value` must be of a type that `broadcast_plain` accepts.
        """
        exchange, flat = self.exchange, self.flat
        message = None
        if exchange is None:
            flat.synchronize()
            for hook in self._update_hooks:
                hook.take_over_scaling()
        else:
            message = value, flat.take_changes(), exchange.lr_factor, exchange.guard.recovery.count
        value, changed_ranges, self._lr_factor, recoveries = self._broadcast(message)
        self._lr_scaling.prepare_replay(self._lr_factor)
        for start, stop in changed_ranges:
            dist.broadcast(flat.vector[start:stop], group=self._group, group_src=0)
            if exchange is None:
                flat.write_back(slice(start, stop))
        flat.take_changes()  # clear the record of changed weight ranges, which the broadcast above has added to
        if exchange is None and recoveries > self._recovery_count:
            for optimizer in self._optimizers:
                reset_state(optimizer)
        self._recovery_count = recoveries
        return cast(Result, value)

    def share_tensors(self, tensors: Sequence[Tensor] = ()) -> list[Tensor]:
        """Broadcast dense tensors one at a time from this worker's DDP rank 0. CPU tensors stay on the CPU."""
        is_first = self.shard.index == 0
        layouts = [(tuple(t.shape), t.stride(), str(t.dtype).partition(".")[2], t.is_cpu) for t in tensors]
        results = []
        for index, (shape, stride, dtype, on_cpu) in enumerate(self._broadcast(layouts)):
            device = "cpu" if on_cpu else self.flat.vector.device
            if is_first:
                tensor = tensors[index]
            else:
                tensor = torch.empty_strided(shape, stride, dtype=getattr(torch, dtype), device=device)
            contiguous = tensor.contiguous()
            group = self._cpu_group if on_cpu else self._group
            dist.broadcast(contiguous.view(-1).view(torch.uint8), group=group, group_src=0)
            if not is_first and contiguous is not tensor:
                tensor.copy_(contiguous)
            results.append(tensor)
        return results

    def on_first[Result](self, call: Callable[[Exchange], Result]) -> Result:
        """Run `call(exchange)` on this worker's DDP rank 0, and broadcast its result and any changed weights.

        A `UserError`, `DivergedError`, `JobOverError` or `TimeoutError` is re-raised in all processes.
        """
        return self._run_on_first_process(lambda: call(cast(Exchange, self.exchange)), self.share)

    def _run_on_first_process[Result](self, call: Callable[[], Result], send: Callable[[Any], Any]) -> Result:
        try:
            result = call() if self.shard.index == 0 else None
        except _BROADCAST_ERRORS as error:
            error_index = next(
                error_index for error_index, error_type in enumerate(_BROADCAST_ERRORS) if isinstance(error, error_type)
            )
            send((str(error), error_index))
            raise
        result, raised_index = send((result, None))
        if raised_index is not None:
            raise _BROADCAST_ERRORS[raised_index](result)
        return cast(Result, result)

    def _broadcast(self, value: Any) -> Any:
        return broadcast_plain(value, self._cpu_group)

    def detach(self) -> None:
        """Remove the model and optimizer hooks that keep this worker's processes in sync."""
        self._lr_scaling.close()
        for hook in self._hooks:
            hook.remove()
        while self._update_hooks:
            self._update_hooks.pop().remove()

    def abandon(self) -> None:
        """Leave immediately after an error; see `Exchange.abandon`. This waits for no other process."""
        self.detach()
        if self.exchange is not None:
            self.exchange.abandon()


def _with_cpu_backend(group: dist.ProcessGroup) -> dist.ProcessGroup:
    """Return a CPU-capable group with the same ranks, because reading an NCCL result would synchronize the GPU."""
    if "cpu:" in dist.get_backend_config(group):
        return group
    ranks = dist.get_process_group_ranks(group)
    return cast(dist.ProcessGroup, dist.new_group(ranks, INTRA_WORKER_TIMEOUT, "gloo", use_local_synchronization=True))
