"""Puts a worker together: its clock, exchange, process groups and the options of its services."""

import contextlib
import dataclasses
import logging
from collections.abc import Sequence
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

from gosgd import gossip
from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import INTRA_WORKER_TIMEOUT, Shard, create_replica_group, create_subgroups
from gosgd.regularizers import Regularizer
from gosgd.trainers.checkpoints.personal_warm_start import load_initial_personal_layers
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.config import RunConfig, get_method_options, get_method_traits, options
from gosgd.trainers.local_step.device_and_threads import describe_devices
from gosgd.trainers.local_step.regularizer_setup import exchanged_modules
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.shared_batches import RESTARTS_PER_JOB
from gosgd.trainers.simulation import create_clock
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.worker.options import WorkerOptions

_log = logging.getLogger("gosgd")
_MASKS_ALL_LAYOUTS_SINCE = 13
"""The first version of the run directory whose regularizers leave out the padding of convolutions."""
_FOLLOWER_TIMEOUT = timedelta(days=20)
"""Followers wait on the CPU for a loop's `evaluate`, which has no time limit. They die with their leader."""


class WorkerAssembly:
    """Builds the clock, the exchange and the DDP group for one process's model.

    Attributes:
        exchange: None in a follower, which is any process of a `train.replicate` worker except the first.
        replication: the worker's DDP group, or None without `train.replicate`.
        shard: this process's position in the worker's DDP or FSDP2 group.
        generation: a number to mix into seeds, so that each restart of a worker draws a new sample order. A follower
            must get it from the first process.
        writers: the processes that write the worker's files: all of them with FSDP2, and otherwise only the first.
        overlap: registers an optimizer; see `Exchange.overlap`.
    """

    def __init__(
        self,
        run: RunConfig,
        directory: RunDirectory,
        job: Job,
        device: torch.device,
        model: nn.Module,
        regularizers: Sequence[Regularizer],
        batch_size: int,
    ) -> None:
        if directory.first_version() < _MASKS_ALL_LAYOUTS_SINCE:
            for regularizer in regularizers:
                regularizer.mask_only_features_last()
        self.exchange: Exchange | None
        self.replication: Replication | None = None
        self.generation, self.writers = 0, ShardWriters()
        is_follower = run.train.replicate > 1 and job.shard is not None and job.shard.index > 0
        if not is_follower:
            job = dataclasses.replace(job, clock=create_clock(run, job, device, batch_size))
        modules = exchanged_modules(run, model, regularizers)
        if run.train.replicate == 1:
            method_options = options(run.exchange, "method")
            self.exchange = gossip.build(run.exchange.method, modules, job=job, seed=run.seed, **method_options)
            self.flat, self.overlap = self.exchange.flat, self.exchange.overlap
            self.shard = self.exchange.job.shard or Shard()
        else:
            self.replication = build_replication(run, modules, job, device)
            self.flat, self.overlap = self.replication.flat, self.replication.overlap
            self.exchange, self.shard = self.replication.exchange, self.replication.shard
        if self.exchange is not None:
            self._prepare_exchange(run, directory, model, self.exchange)

    def _prepare_exchange(self, run: RunConfig, directory: RunDirectory, model: nn.Module, exchange: Exchange) -> None:
        job = exchange.job
        exchange.hooks.defer_start()  # until the checkpoint is restored
        snapshots.replace_fingerprint(directory.snapshots, exchange.flat.earlier_fingerprint, exchange.flat.fingerprint)
        exchange.resumption.server_folder = directory.snapshots
        if not exchange.traits.servers and job.rank == 0:
            backup_folder = directory.checkpoints / f"server-before-job-{directory.job_number()}"
            with contextlib.suppress(OSError):  # set aside old parameter server checkpoints, so none is resumed
                directory.snapshots.rename(backup_folder)
                _log.warning(
                    "the run resumes with an exchange.method that has no parameter server, so the server state of the"
                    " previous method is kept in %s; to continue from it, rename that folder to `server`",
                    backup_folder,
                )
        exchange.show = directory.add_notice
        exchange.snapshots.publish_regularly(False)  # only when the evaluating worker needs them
        load_initial_personal_layers(run, model, exchange.flat, job.rank)
        shard = job.shard or Shard()  # the exchange sees a worker's FSDP2 processes, but not its followers
        # The restart counts of FSDP2 processes can differ if the worker was killed during start-up.
        (generation,) = shard.agree(exchange.me.generation)
        if generation:
            self.generation = generation + max(0, directory.job_number()) * RESTARTS_PER_JOB
        if shard.count > 1:
            self.writers = ShardWriters(shard, job.store(f"files-{shard.start}", own_replica=True))


def build_replication(run: RunConfig, modules: Sequence[nn.Module], job: Job, device: torch.device) -> Replication:
    """Create the worker's DDP process group. Its first process also sets up weight averaging with other workers."""
    job = _join_default_group(run, job, device)
    if run.loop is None:
        group = create_replica_group(run.train.replicate, INTRA_WORKER_TIMEOUT)
    else:  # the default group is left to the loop's own collectives
        group = _create_groups(run.train.replicate, _FOLLOWER_TIMEOUT)
    exchange_class = METHODS.get(run.exchange.method)
    return Replication(exchange_class, modules, group, job=job, seed=run.seed, **options(run.exchange, "method"))


def create_worker_group(run: RunConfig, job: Job, device: torch.device) -> dist.ProcessGroup:
    """Return a new process group of this worker's processes. All processes of the default group must call this."""
    _join_default_group(run, job, device)
    return _create_groups(run.train.processes)


def _create_groups(size: int, timeout: timedelta | None = None) -> dist.ProcessGroup:
    firsts = range(0, dist.get_world_size(), size)
    return create_subgroups([list(range(first, first + size)) for first in firsts], timeout)


def _join_default_group(run: RunConfig, job: Job, device: torch.device) -> Job:
    job = dataclasses.replace(job, collective_timeout=get_method_options(run).collective_timeout())
    if not dist.is_initialized():
        get_method_traits(run).join_group_of_shards(job, device)
    return job


def create_profiler(run: RunConfig, directory: RunDirectory, job: Job) -> StepProfiler:
    is_first_process = job.shard is None or job.shard.index == 0
    path = directory.path / "profile" / f"worker-{job.rank}.pt.trace.json"
    return StepProfiler(run.train.profile if is_first_process else None, path)


def worker_options(run: RunConfig, directory: RunDirectory) -> WorkerOptions:
    return WorkerOptions(
        name=run.name,
        method=run.exchange.method,
        run=run.run,
        stop=run.train.stop,
        monitor=run.train.monitor,
        processes=run.train.processes,
        open_metrics=lambda path, series, enabled: loggers.open_metrics(path, run, directory, series, enabled),
        describe_devices=partial(describe_devices, run),
    )
