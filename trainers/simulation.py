"""Runs `gosgd train` on a virtual clock that models the step times and network of a cluster."""

import torch

from gosgd.gossip.communication.clock import Clock
from gosgd.gossip.compression.ddp_options import PowerSGDOptions
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig
from gosgd.gossip.methods.custom_code import custom_class
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.asynchronous_clock import AsynchronousClock
from gosgd.gossip.simulation.cluster import SimulatedCluster
from gosgd.gossip.simulation.computation import ASYNC_DILOCO, ComputationTimes, Workload
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.gossip.simulation.synchronous_clock import SynchronousClock
from gosgd.trainers.config import RunConfig, get_method_options, get_method_traits
from gosgd.utils.errors import UserError


def check_simulation(run: RunConfig) -> None:
    """Raise `UserError` if the step times are invalid, or the job uses a feature whose timing cannot be simulated."""
    if run.simulate is None:
        return
    step_times = StepTimes(run.simulate, run.run.workers, run.seed)
    for rank in range(run.run.workers):
        step_times.of(rank, 0)
    if (num_shards := run.train.shard) > 1:
        raise UserError(
            f"got train.shard={num_shards}, expected 1 in simulated time; set train.shard=1, and set"
            f" simulate.step_time to the step time of a worker with {num_shards} processes"
        )
    SimulatedCluster(run.simulate, run.run.workers, run.train.replicate)
    if custom_class(METHODS.get(run.exchange.method), instance_methods_only=True):
        raise UserError(
            f"the custom exchange.method {run.exchange.method} cannot run in simulated time; use a built-in method,"
            " write yours as an exchange.rule for exchange.method=matrix or p2p, or set simulate=null"
        )
    ComputationTimes(run.simulate, workload_of(run, get_method_options(run)))


def workload_of(run: RunConfig, exchange: MethodConfig) -> Workload:
    """Return what a job with this exchange computes besides its local steps."""
    workload = Workload(orthogonalizes_steps=run.train.orthogonalize)
    if isinstance(exchange, AsyncDiLoCoConfig):
        orthogonalizes = with_optimizer_of(run, exchange).orthogonalizes
        return workload._replace(message_format=ASYNC_DILOCO, orthogonalizes_messages=orthogonalizes)
    if isinstance(exchange, FullySyncConfig) and (hook := exchange.hook_options()):
        if isinstance(hook, PowerSGDOptions):
            return workload._replace(powersgd=hook)
        return workload._replace(message_format=hook.name)
    if isinstance(exchange, GoSGDConfig | OverlappingConfig) and (compression := exchange.message_compression()):
        return workload._replace(message_format=compression.name, compression=compression)
    return workload


def with_optimizer_of(run: RunConfig, options: AsyncDiLoCoConfig) -> AsyncDiLoCoConfig:
    """Return the options as the workers resolve them. They do not orthogonalize updates that are already orthogonal."""
    is_orthogonal = run.train.orthogonalize or "muon" in getattr(run.optimizer, "name", "").lower()
    return options.preferring_plain_rule() if is_orthogonal else options


def check_one_host(run: RunConfig, option_name: str) -> None:
    """Raise `UserError` if simulated time is combined with an option that needs several hosts or launchers."""
    if run.simulate is not None:
        raise UserError(
            f"{option_name} cannot be used with a simulate section, which needs all workers to start together on one"
            " host; for a real cluster, remove the section or set simulate=null"
        )


def sized_options(
    options: MethodConfig, weights: torch.Tensor, simulate: SimulateConfig | None, workers: int
) -> MethodConfig:
    """Return the exchange options as the workers of one real host resolve them for their flat `weights`."""
    if simulate is None:
        return options
    return options.for_model(weights, simulate.model_bytes, simulate.has_links(workers))


def create_clock(run: RunConfig, job: Job, device: torch.device, batch_size: int) -> Clock:
    if run.simulate is None:
        return Clock()
    micro_batches, processes = run.train.grad_accum_steps, run.train.replicate
    workload = workload_of(run, get_method_options(run))
    if get_method_traits(run).steps_together:
        return SynchronousClock(run.simulate, job, run.seed, device, batch_size, micro_batches, processes, workload)
    return AsynchronousClock(run.simulate, job, run.seed, micro_batches, processes, workload)
