"""The built-in training loop, for the data, model, task and optimizer that a YAML file names."""

from __future__ import annotations

import dataclasses
from types import FrameType
from typing import cast

import torch
from torch import nn

from gosgd import gossip
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.model_inputs import describe_model_inputs
from gosgd.trainers.checkpoints.personal_warm_start import load_initial_personal_layers
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.data.base import Data
from gosgd.trainers.evaluation.task_evaluator import TaskEvaluator
from gosgd.trainers.job_shards import JobShards
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.balanced_step import BalancedTrainer
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.local_step.train_step import LocalTrainer, build_initial_model, worker_batches
from gosgd.trainers.replicated_trainer import ReplicatedTrainer
from gosgd.trainers.run_data import load_worker_data
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.simulation import create_clock
from gosgd.trainers.worker.services import WorkerServices
from gosgd.trainers.worker_setup import build_exchange, create_profiler, find_sampler_id, worker_options
from gosgd.utils.stop_signals import handle_stop_signals


def _build_model(run: RunConfig, data: Data, job: Job, device: torch.device) -> tuple[nn.Module, Job]:
    """Build the initial model, and return it with `job`. With FSDP2, the returned job includes the process group."""
    if run.train.shard == 1:
        return build_initial_model(run, data, device), job
    from gosgd.trainers.local_step.model_sharding import (
        build_sharded_model,  # lazy, because importing FSDP2 takes a second
    )

    return build_sharded_model(run, data, job, device, get_method_traits(run))


class Worker:
    """Runs one worker's training loop, from restoring a checkpoint to leaving the job.

    Args:
        job: rank, world size and device of this worker.
        resume: whether to resume from the newest checkpoint.

    Raises:
        UserError: the data, the model or another component cannot be built.
    """

    def __init__(self, run: RunConfig, directory: RunDirectory, job: Job, resume: bool) -> None:
        self.run = run
        self.directory = directory
        device = choose_device(run, job)
        self.data = load_worker_data(run, directory, job, device)
        job = dataclasses.replace(job, clock=create_clock(run, job, device, self.data.batch_size))
        model, job = _build_model(run, self.data, job, device)
        regularizers = regularizer_setup.build(run, model, self.data)
        modules = regularizer_setup.exchanged_modules(run, model, regularizers)
        self.exchange, replication = build_exchange(run, directory, modules, job, device)
        self.job = job = self.exchange.job
        shard = job.shard or Shard()
        rank = self.exchange.me.rank
        load_initial_personal_layers(run, model, self.exchange.flat, rank)
        sampler_id = find_sampler_id(directory, self.exchange)
        data_shards = JobShards(run, directory, self.exchange, self.data)
        data_shards.record()
        data_shards.pool_target_scale()
        batches = worker_batches(run, self.data, sampler_id, job.workers, shard.index)
        data_shards.sync_epoch_length(batches)
        profile = create_profiler(run, directory, job)
        task = tasks.build(run.task, self.data)
        self.exchange.watches_loads = ":" in run.model.name or not type(task).__module__.startswith("gosgd.")
        self.local: LocalTrainer
        if self.exchange.kind.divides_batches:
            balanced_sync = cast(gossip.BalancedSync, self.exchange)
            self.local = BalancedTrainer(
                balanced_sync, run, model, batches, self.data.batch_size, regularizers, profile, task
            )
            self.exchange.overlap(self.local.optimizer)
        elif replication is None:
            wrapped_model = self.exchange.wrap(model)
            self.local = LocalTrainer(run, wrapped_model, model, batches, device, regularizers, profile, task, shard)
            self.exchange.overlap(self.local.optimizer)
        else:
            replication.share((tuple(sampler_id), None if run.train.epochs is None else batches.job_epoch))
            self.local = ReplicatedTrainer(replication, run, model, batches, device, regularizers, profile, task)

        self.local.model_metadata = describe_model_inputs(run, self.data).metadata()
        writers = ShardWriters(shard, job.store(f"files-{shard.start}", own_replica=True) if shard.count > 1 else None)
        held_out_sets = data_shards.held_out_sets()
        evaluator = TaskEvaluator(run, directory, self.exchange, self.local, self.data, held_out_sets, writers)
        self.services = WorkerServices(
            worker_options(run, directory), directory, self.exchange, self.local, evaluator, writers, resume
        )

    def work(self) -> bool:
        """Train until the last step or a stop signal. The last worker to finish saves the averaged model.

        Returns:
            Whether the training is complete.
        """
        with self.services.running():
            handle_stop_signals(self.interrupt)  # which a subclass may override
            for position in self.services.steps():
                self.local.step(position)
        return self.services.is_complete

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        self.services.interrupt(number, frame)

    @property
    def final_checkpoint_failed(self) -> bool:
        return self.services.final_checkpoint_failed
