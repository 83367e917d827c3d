"""The built-in trainer for a worker that consists of several DDP processes (`train.replicate`)."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import INTRA_WORKER_TIMEOUT, create_replica_group, create_subgroups
from gosgd.regularizers import Regularizer
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig, get_method_options, get_method_traits, options
from gosgd.trainers.data.base import Batches
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.local_step.train_step import LocalTrainer, build_initial_model, worker_batches
from gosgd.trainers.run_data import load_pooled_target_scale, load_worker_data
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.worker.replicated_state import ReplicatedState

_FOLLOWER_TIMEOUT = timedelta(days=20)
"""Followers wait on the CPU for a loop's `evaluate`, which has no time limit. They die with their leader."""


def build_replication(run: RunConfig, modules: Sequence[nn.Module], job: Job, device: torch.device) -> Replication:
    """Create the worker's DDP process group. Its first process also sets up weight averaging with other workers."""
    job = dataclasses.replace(job, collective_timeout=get_method_options(run).collective_timeout())
    get_method_traits(run).join_group_of_shards(job, device)
    timeout = INTRA_WORKER_TIMEOUT if run.loop is None else _FOLLOWER_TIMEOUT
    group = create_replica_group(run.train.replicate, timeout)
    if run.loop is not None and group is dist.group.WORLD:  # which is left to the loop's own collectives
        group = create_subgroups([dist.get_process_group_ranks(group)], timeout)
    exchange_class = METHODS.get(run.exchange.method)
    return Replication(exchange_class, modules, group, job=job, seed=run.seed, **options(run.exchange, "method"))


class ReplicatedTrainer(ReplicatedState, LocalTrainer):
    """Trainer for a DDP group. Its first process broadcasts commands such as "step", which all processes execute."""

    def __init__(
        self,
        replication: Replication,
        run: RunConfig,
        model: nn.Module,
        batches: Batches,
        device: torch.device,
        regularizers: Sequence[Regularizer],
        profile: StepProfiler | None,
        task: Task,
    ) -> None:
        ddp_model = replication.wrap(model, run.train.find_unused_parameters)
        super().__init__(run, ddp_model, model, batches, device, regularizers, profile, task, replication.shard)
        self._replication = replication
        replication.overlap(self.optimizer)

    def step(self, step: int) -> None:
        self.announce_step(step)
        super().step(step)
        self._replication.average_buffers()

    def run_follower_loop(self) -> None:
        """Execute the commands that the DDP group's first process broadcasts, until it signals the end of training."""
        for position in self.follow():
            self.step(position)


def run_ddp_follower(run: RunConfig, directory: RunDirectory, job: Job) -> None:
    """Entry point of a follower, which is any DDP process of a worker except the first."""
    device = choose_device(run, job)
    data = load_worker_data(run, directory, job, device)
    model = build_initial_model(run, data, device)
    regularizers = regularizer_setup.build(run, model, data)
    replication = build_replication(run, regularizer_setup.exchanged_modules(run, model, regularizers), job, device)
    leader_message: tuple[tuple[int, int], float | None] = replication.share()
    sampler_id, epoch_batches = leader_message
    batches = worker_batches(run, data, WorkerId(*sampler_id), job.workers, replication.shard.index)
    if epoch_batches is not None:
        batches.job_epoch = epoch_batches
    load_pooled_target_scale(data, directory)
    task = tasks.build(run.task, data)
    ReplicatedTrainer(replication, run, model, batches, device, regularizers, None, task).run_follower_loop()
    batches.close()
