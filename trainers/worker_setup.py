"""Builds a worker's exchange and services from the job's configuration."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from functools import partial

import torch
from torch import nn

from gosgd import gossip
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.config import RunConfig, options
from gosgd.trainers.local_step.device_and_threads import describe_devices
from gosgd.trainers.replicated_trainer import build_replication
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.worker.options import WorkerOptions

_log = logging.getLogger("gosgd")


def build_exchange(
    run: RunConfig, directory: RunDirectory, modules: Sequence[nn.Module], job: Job, device: torch.device
) -> tuple[gossip.Exchange, Replication | None]:
    """Build the object that averages weights with other workers, and this worker's DDP group if it has one."""
    replication = None
    if run.train.replicate == 1:
        exchange = gossip.build(run.exchange.method, modules, job=job, seed=run.seed, **options(run.exchange, "method"))
    else:
        replication = build_replication(run, modules, job, device)
        assert replication.exchange is not None, "only the first process joins the job"
        exchange = replication.exchange
    if not exchange.store_center_in(directory.snapshots) and exchange.job.rank == 0:
        backup_folder = directory.checkpoints / f"server-before-job-{directory.job_number()}"
        with contextlib.suppress(OSError):  # set aside old parameter server checkpoints, so none is resumed
            directory.snapshots.rename(backup_folder)
            _log.warning(
                "the run resumes with an exchange.method that has no parameter server, so the server state of the"
                " previous method is kept in %s; to continue from it, rename that folder to `server`",
                backup_folder,
            )
    exchange.report_to(directory.add_notice)
    exchange.publish_regularly(False)  # snapshot the weights for the evaluating worker only when it needs them
    return exchange, replication


def find_sampler_id(directory: RunDirectory, exchange: gossip.Exchange) -> WorkerId:
    """Return the rank and a number to mix into seeds, so that each restart of a worker draws a new sample order."""
    # The restart counts of FSDP2 processes can differ if the worker was killed during start-up.
    (generation,) = (exchange.job.shard or Shard()).agree(exchange.me.generation)
    return WorkerId(exchange.me.rank, generation + (max(0, directory.job_number()) << 16) if generation else 0)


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
