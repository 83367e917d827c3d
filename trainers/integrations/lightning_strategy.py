"""Under `gosgd run`, every Trainer of Lightning has one device and no process group, whatever its arguments say."""

from __future__ import annotations

import fcntl
import functools
import os
from typing import Any

import torch

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.patches import patch
from gosgd.gossip.job import JOB
from gosgd.trainers.integrations.callback_base import job_size
from gosgd.trainers.scripts.script_worker import ScriptWorker


def use_single_device(package: Any, worker: ScriptWorker) -> None:
    """Replace strategy and devices of all Trainers of a package, so that a script for DDP runs as it is."""

    class WorkerStrategy(package.strategies.SingleDeviceStrategy):  # type: ignore[misc]
        """One device, with the rank of this worker. Only the process with `is_global_zero` saves."""

        def __init__(self, device: torch.device) -> None:
            super().__init__(device)
            self.world_size = job_size()
            self.global_rank = int(os.environ["RANK"]) % self.world_size
            self.local_rank = int(os.environ["LOCAL_RANK"])
            self.is_main = int(os.environ["RANK"]) == 0

        @property
        def is_global_zero(self) -> bool:
            return self.is_main

    initialize = package.Trainer.__init__

    @functools.wraps(initialize)
    def initialize_for_one_device(trainer: Any, **options: Any) -> None:
        _check_strategy(options.get("strategy", "auto"), package)
        strategy = WorkerStrategy(_own_device(options.get("accelerator", "auto")))
        callbacks = options.get("callbacks") or []
        callbacks = list(callbacks) if isinstance(callbacks, list | tuple) else [callbacks]
        callbacks = [one for one in callbacks if not isinstance(one, package.callbacks.ProgressBar)]  # gosgd has one
        own = {"strategy": strategy, "devices": 1, "num_nodes": 1, "enable_progress_bar": False, "callbacks": callbacks}
        initialize(trainer, **options | own)
        _prepare_data_in_turn(trainer, worker)

    patch("lightning", package.Trainer, __init__=initialize_for_one_device)


def _check_strategy(strategy: Any, package: Any) -> None:
    if isinstance(strategy, str):
        name = strategy
        has_whole_model = name == "auto" or name.startswith(("ddp", "single_device"))
    else:
        name = type(strategy).__name__
        has_whole_model = type(strategy) in (package.strategies.DDPStrategy, package.strategies.SingleDeviceStrategy)
    if not has_whole_model:
        raise UserError(f"got the strategy {name}, expected a whole model on each worker: remove the argument strategy")


def _own_device(accelerator: Any) -> torch.device:
    current = torch.accelerator.current_accelerator(check_available=True)
    if current is None or accelerator == "cpu" or type(accelerator).__name__ == "CPUAccelerator":
        return torch.device("cpu")
    return torch.device(current.type, int(os.environ["LOCAL_RANK"]))


def _prepare_data_in_turn(trainer: Any, worker: ScriptWorker) -> None:
    """Let `prepare_data` download for one worker at a time, and let the data sets of `setup` see their rank."""
    prepare_data = trainer._data_connector.prepare_data

    def prepare_alone() -> None:
        worker.group.hide()
        strategy = trainer.strategy
        local_rank, strategy.local_rank = strategy.local_rank, 0  # worker 0 may be late, or dead
        with open(f"{os.environ[JOB]}/prepare-data", "w") as turn:  # noqa: PTH123
            fcntl.flock(turn, fcntl.LOCK_EX)
            prepare_data()
        strategy.local_rank = local_rank
        if trainer.state.fn == "fit":
            worker.group.show()

    patch("lightning", trainer._data_connector, prepare_data=prepare_alone)
