"""Training of a worker whose processes hold equal models and average their gradients with DDP (`train.replicate`).

The first process is an ordinary worker: it exchanges, evaluates, writes checkpoints and decides when to stop. The
others follow its commands, and compute the gradients of their parts of each batch.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import GROUP_TIMEOUT, group_of_replica
from gosgd.regularizers import Regularizer
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.model_state import load_local_state, local_state
from gosgd.trainers.config import RunConfig, method_kind_of_run, options
from gosgd.trainers.data.base import Batches
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.local_step.train_step import LocalTrainer, initial_model, worker_batches
from gosgd.trainers.run_data import data_of_worker, load_pooled_target_scale
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.profiling import Profile

_LOAD, _STEP, _FIGURES, _GATHER, _END = range(5)
"""The commands of the first process."""


def replicate(run: RunConfig, modules: Sequence[nn.Module], job: Job, device: torch.device) -> Replication:
    """Connect the processes of a worker, and build its exchange in the first one.

    Args:
        modules: that are exchanged.
        job: with the shard of this process.
    """
    method_kind_of_run(run).join_group_of_shards(job, device)
    group = group_of_replica(run.train.replicate, GROUP_TIMEOUT)
    method = METHODS.get(run.exchange.method)
    return Replication(method, modules, group, job=job, seed=run.seed, **options(run.exchange, "method"))


def _is_dense_array(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout == torch.strided and value.numel() > 1


class ReplicatedTrainer(LocalTrainer):
    """Local training in one process of such a worker. The first one makes the calls, and the others `follow` them."""

    def __init__(
        self,
        replication: Replication,
        run: RunConfig,
        model: nn.Module,
        batches: Batches,
        device: torch.device,
        regularizers: Sequence[Regularizer],
        profile: Profile | None,
        task: Task,
    ) -> None:
        wrapped = replication.wrap(model, run.train.find_unused_parameters)
        super().__init__(run, wrapped, model, batches, device, regularizers, profile, task, replication.shard)
        self._replication = replication
        self._restored_processes: list[dict[str, Any]] = []
        replication.overlap(self.optimizer)

    def gather_process_states(self) -> list[dict[str, Any]]:
        """Ask the other processes for their states."""
        self._replication.share((_GATHER, None))
        return super().gather_process_states()

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        """Restore this process, and keep the states of the others for `begin`."""
        super().load_state_dict(state, optimizer, own)
        self._restored_processes = state.get("processes", []) if own else []

    def begin(self) -> None:
        """Give the other processes the state that this one has after a checkpoint and the start of the exchange."""
        of_trainer = self.state_dict() | {"processes": self._restored_processes}
        # The tensors of the optimizer are too large to be packed. The inner dictionaries are the optimizer's own.
        states = {index: dict(state) for index, state in of_trainer["optimizer"].get("state", {}).items()}
        large = [(index, name) for index, state in states.items() for name in state if _is_dense_array(state[name])]
        tensors = [states[index].pop(name) for index, name in large]
        if large:
            of_trainer["optimizer"] = of_trainer["optimizer"] | {"state": states}
        packed = io.BytesIO()
        torch.save((of_trainer, local_state(self.bare, self._replication.flat), large), packed)
        self._replication.share((_LOAD, packed.getvalue()))
        self._replication.share_tensors(tensors)

    def _load(self, packed: bytes) -> None:
        of_trainer, of_model, large = torch.load(io.BytesIO(packed), map_location="cpu", weights_only=True)
        for (index, name), tensor in zip(large, self._replication.share_tensors(), strict=True):
            of_trainer["optimizer"]["state"][index][name] = tensor
        self._restore_regularizers(of_trainer["regularizers"])
        with regularizer_setup.keeping_exchanged_tensors(self.run, self.bare, self.regularizers):
            self.load_state_dict(of_trainer)
        load_local_state(self.bare, of_model)

    def step(self, step: int) -> None:
        """Update the weights of all processes once."""
        self._replication.share((_STEP, step))
        self._step_together(step)

    def _step_together(self, step: int) -> None:
        super().step(step)
        self._replication.average_buffers()

    def figures(self) -> dict[str, Any]:
        """Return the figures of all processes together."""
        self._replication.share((_FIGURES, None))
        return super().figures()

    def end(self) -> None:
        """Let the other processes end. The first one needs none of them to leave the job."""
        self._replication.share((_END, None))

    def follow(self) -> None:
        """Execute the commands of the first process until it calls `end`."""
        while True:
            message: tuple[int, Any] = self._replication.share()
            command, argument = message
            if command == _LOAD:
                self._load(argument)
            elif command == _STEP:
                self._step_together(argument)
            elif command == _FIGURES:
                super().figures()
            elif command == _GATHER:
                super().gather_process_states()
            else:
                return


def follow_first_process(run: RunConfig, directory: RunDirectory, job: Job) -> None:
    """Train as a process of a worker other than its first one.

    Args:
        job: with the shard of this process.
    """
    device = choose_device(run, job)
    data = data_of_worker(run, directory, job, device)
    model = initial_model(run, data, device)
    regularizers = regularizer_setup.build(run, model, data)
    replication = replicate(run, regularizer_setup.exchanged_modules(run, model, regularizers), job, device)
    shared: tuple[tuple[int, int], float | None] = replication.share()
    reader, job_epoch = shared
    batches = worker_batches(run, data, WorkerId(*reader), job.workers, replication.shard.index)
    if job_epoch is not None:
        batches.job_epoch = job_epoch
    load_pooled_target_scale(data, directory)
    task = tasks.build(run.task, data)
    ReplicatedTrainer(replication, run, model, batches, device, regularizers, None, task).follow()
    batches.close()
