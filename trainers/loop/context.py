"""What a training loop and its `Worker` share."""

import contextlib
import dataclasses
import sys
from collections.abc import Callable
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.step_batches import StepBatches
from gosgd.trainers.loop.progress import LoopProgress
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.worker_assembly import create_worker_group


@dataclasses.dataclass(frozen=True)
class LoopContext:
    """What exists before `attach`.

    Attributes:
        abort: ends the process from another thread.
        is_solo: whether the loop runs outside a job, so that `attach` connects it to nothing.
        may_load_weights: whether a step runs code of the user, which might replace the weights.
        cleanup: is closed when the loop's function ends.
    """

    run: RunConfig
    directory: RunDirectory
    job: Job
    device: torch.device
    resume: bool = False
    abort: Callable[[Any], None] = sys.exit
    is_solo: bool = False
    may_load_weights: bool = True
    batches: list[StepBatches] = dataclasses.field(default_factory=list)
    cleanup: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    @cached_property
    def progress(self) -> LoopProgress:
        return LoopProgress(self.run.train, self.batches)

    @property
    def shard(self) -> Shard:
        return self.job.shard or Shard()

    @property
    def has_group(self) -> bool:
        return "group" in vars(self)

    @cached_property
    def group(self) -> dist.ProcessGroup | None:
        """A process group of this worker's processes, on which gosgd itself never communicates."""
        return None if self.is_solo else create_worker_group(self.run, self.job, self.device)
