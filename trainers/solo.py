"""Runs a training loop outside any job, for a replay, a test score or a benchmark. Nothing is exchanged or saved."""

import os
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import nn

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.regularizers import Regularizer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Batches
from gosgd.trainers.local_step.components import Components
from gosgd.trainers.local_step.task_batches import TaskBatches
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.worker import Worker
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.tasks import Classification, Task
from gosgd.trainers.trainer import Trainer


def solo_context(run: RunConfig, folder: Path, device: torch.device, shard: Shard | None = None) -> LoopContext:
    """Return the context of a worker 0 whose peers do not exist, so nobody reads what it publishes in `folder`."""
    workers = run.run.workers
    job = Job(0, workers, 0, ShmDirectory(folder, workers, workers), supervised=False, shard=shard)
    return LoopContext(run, RunDirectory(folder), job, device, is_solo=True)


class SoloTrainer(Trainer):
    """The built-in trainer with given components, which takes its steps on command."""

    def __init__(
        self,
        run: RunConfig,
        model: nn.Module,
        batches: Batches,
        device: torch.device,
        regularizers: Sequence[Regularizer] = (),
        task: Task | None = None,
        shard: Shard | None = None,
    ) -> None:
        worker, task = Worker(solo_context(run, Path(os.devnull), device, shard)), task or Classification()
        task_batches = TaskBatches(run, task, regularizers, lambda _: batches, batches.batch_size, shard or Shard())
        super().__init__(worker, run, Components(model, list(regularizers), task, task_batches, None))
        self._loop = worker._attached("steps")
        self.state = self._loop.state
        task_batches.measure_wait = self.state.loading

    def step_at(self, position: int) -> None:
        self._loop.begin_iteration(position)
        self.step()
        self._loop.end_iteration()
