"""What a user's loop and its `Worker` share."""

import contextlib
import dataclasses
from collections.abc import Callable
from functools import cached_property

import torch

from gosgd.gossip.runtime.job import Job
from gosgd.trainers.config import RunConfig
from gosgd.trainers.loop.batches import LoopBatches
from gosgd.trainers.loop.progress import LoopProgress
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError


@dataclasses.dataclass(frozen=True)
class LoopContext:
    """What exists before `attach`. `cleanup` is closed when the user's function ends."""

    run: RunConfig
    directory: RunDirectory
    job: Job
    device: torch.device
    resume: bool
    abort: Callable[[UserError], None]
    batches: list[LoopBatches] = dataclasses.field(default_factory=list)
    cleanup: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    @cached_property
    def progress(self) -> LoopProgress:
        return LoopProgress(self.run.train, self.batches)
