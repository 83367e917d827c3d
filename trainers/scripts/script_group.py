"""The process group of a script under `gosgd run`, and what Accelerate makes of it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from gosgd.configs.support.patches import patch
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.trainers.scripts.host_barrier import HostBarrier
from gosgd.trainers.scripts.process_group import HiddenGroup, StandInGroup


class ScriptGroup:
    """Lets a script that was written for torchrun find its rank, although it can be restarted alone.

    `dist.init_process_group` connects to no other process. It makes a stand-in the default group.

    Args:
        job: directory of the job on this host.
        rank: of this worker. One that has joined later sees the rank of a founder, as libraries check its range.
        workers: number of workers that the job began with.
    """

    def __init__(self, job: JobDirectory, rank: int, workers: int) -> None:
        self._barrier = HostBarrier(job, rank, int(os.environ["LOCAL_WORLD_SIZE"]))
        self._stand_in = StandInGroup(rank % workers, workers, self._barrier.wait)
        self._hidden: HiddenGroup | None = None

    def install(self) -> None:
        """Replace the functions of torch.distributed that would connect to other processes."""
        self._stand_in.register()
        dist.group.WORLD = None
        for module in (dist, distributed_c10d):
            patch(
                "torch",
                module,
                init_process_group=self._initialize,
                destroy_process_group=lambda *arguments, **options: None,
                new_group=lambda *arguments, **options: self._stand_in,
            )

    def _initialize(self, *arguments: Any, **options: Any) -> None:
        if self._hidden is None:
            self.show()
        if "accelerate" in sys.modules:
            from gosgd.trainers.scripts import accelerate_setup

            accelerate_setup.avoid_ddp()

    def show(self) -> None:
        """Let `dist.is_initialized()` be true."""
        if self._hidden is not None:
            self._hidden.end()
            self._hidden = None
        dist.group.WORLD = self._stand_in

    def hide(self, is_divided: Callable[[Any], bool] = lambda dataset: False) -> None:
        """Let libraries see a single process; see `HiddenGroup`."""
        self.show()
        self._hidden = HiddenGroup(self._stand_in, is_divided)

    def training_begins(self) -> None:
        """Let barriers pass, and keep Accelerate from communicating."""
        self._barrier.training_begins()
        if "accelerate" in sys.modules:
            from gosgd.trainers.scripts import accelerate_setup

            accelerate_setup.stop_communicating()

    def training_ends(self, is_main: bool) -> None:
        """Make the worker that holds the consensus the main process, so that the script's usual call saves it."""
        self._barrier.training_ends()
        self._stand_in.own_rank = 0 if is_main else max(1, self._stand_in.own_rank)
        self.hide()
        if "accelerate" in sys.modules:
            from gosgd.trainers.scripts import accelerate_setup

            accelerate_setup.set_index(self._stand_in.own_rank)
