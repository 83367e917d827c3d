"""Checks a job completely before anything is written or started."""

from __future__ import annotations

import sys
from dataclasses import dataclass

import torch
from torch.nn.parameter import is_lazy

from gosgd.configs import Loaded
from gosgd.configs.errors import UserError
from gosgd.gossip.central.protocol import check_socket_path
from gosgd.gossip.flat_parameters import FlatParameters
from gosgd.gossip.membership import open_file_limit
from gosgd.gossip.membership.job_directory import JobDirectory, root
from gosgd.gossip.membership.memory_fence import load as load_fence
from gosgd.gossip.methods import Exchange
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.job.memory_check import (
    check_gpu_memory,
    check_memory,
    check_shared_memory,
    memory_per_worker,
    shared_memory,
)
from gosgd.launch.load_config import (
    custom_components,
    exchange_options,
    for_resuming,
    locate_errors,
    planned_model,
    run_folder,
    stored_config,
)
from gosgd.launch.stored_settings import changed_settings
from gosgd.trainers import data as datasets
from gosgd.trainers import loggers, regularizer_setup, tasks
from gosgd.trainers.checkpoints.selection import check_size
from gosgd.trainers.config import Run
from gosgd.trainers.optim.learning_rate_schedule import check_warmup
from gosgd.trainers.precision import Precision
from gosgd.trainers.run_directory import RunDirectory
from gosgd.trainers.tasks.base import check_model
from gosgd.trainers.train_step import LocalTrainer, needs_check, step_count


@dataclass(frozen=True)
class Plan:
    """A job that has been checked.

    Attributes:
        loaded: the configuration with its text.
        directory: run directory, not yet created.
        resume: whether the workers continue from checkpoints.
        method: exchange class.
        parameters: elements of a weight vector.
        steps: steps of each worker if all are equally fast.
        samples: samples in one local step.
        shared_memory: bytes of shared memory that the job needs on this host.
        accelerators: whether the workers may use accelerators; found without initializing the driver.
    """

    loaded: Loaded[Run]
    directory: RunDirectory
    resume: bool
    method: type[Exchange]
    parameters: int
    steps: int
    samples: int
    shared_memory: int
    accelerators: bool

    @property
    def run(self) -> Run:
        """The configuration."""
        return self.loaded.config

    @property
    def workers(self) -> int:
        """Number of workers with which the job starts."""
        return self.run.run.workers

    def is_finished(self) -> bool:
        """Whether the run that this job would continue has made all its steps."""
        summary = self.directory.stored_summary()
        made, epochs = summary.get("steps", 0), self.run.train.epochs
        if epochs and summary.get("epochs"):  # an epoch may have another number of steps now
            made = round(self.steps * summary["epochs"] / epochs)
        return self.resume and summary.get("interrupted") is False and made >= self.steps

    def describe(self) -> str:
        """One line for `gosgd train --dry-run`."""
        return (
            f"{self.run.name}: {self.workers} workers, {self.run.exchange.method}, {self.parameters:,} parameters,"
            f" {self.steps:,} steps each, {self.shared_memory:,} bytes of shared memory, into {self.directory.path}"
        )


def make_plan(
    loaded: Loaded[Run],
    resume: str,
    workers: int | None = None,
    here: int | None = None,
    job: JobDirectory | None = None,
) -> Plan:
    """Check a job by building the data, model and regularizers of its workers.

    A job that resumes a run keeps its stored settings, except those that the user has set. These changes are printed.

    Args:
        resume: `never`, `auto`, or the directory of an earlier run.
        workers: number of workers to start; `run.workers` by default.
        here: number of workers on this host; `run.workers` by default.
        job: shared-memory directory of the job, if it exists already.

    Raises:
        UserError: a component cannot be built, an option is out of range, the run directory cannot be used, or the
            shared memory or the limit of open files is too small.
    """
    loaded = for_resuming(loaded, resume)
    run = loaded.config
    directory = RunDirectory(run_folder(loaded, resume))
    if resume not in (NOT_RESUMED, "auto") and not directory.resolved.is_file():
        raise UserError(f"--resume: got {resume}, expected auto, never, or the directory of an earlier run")
    directory.check(resume != NOT_RESUMED)
    method, exchange = exchange_options(loaded)
    with locate_errors(loaded, "run"):
        loggers.check(run.run.loggers)
    with locate_errors(loaded, "data"):
        data = datasets.build(run.data)
        batches = data.batches(rank=0, world_size=run.run.workers, seed=run.seed, sampling=run.train.sampling)
    with locate_errors(loaded, "train"):
        _check_shard(run, method, batches.batch_size)
    gpus = torch.accelerator.device_count() if run.run.device == "auto" else 0
    accelerators = gpus > 0
    with locate_errors(loaded, "task" if run.task else "data"):
        task = tasks.build(run.task, data)
    with locate_errors(loaded, "model"):
        model = planned_model(run, data)
        # A custom model may need the accelerator. Lazy layers get their shapes in the first forward pass.
        if needs_check(run) and (not accelerators or any(map(is_lazy, model.parameters()))):
            with Precision(run.train.precision, torch.device("cpu")).forward():  # some kernels accept only 16 bits
                check_model(task, model, data.example())
    with locate_errors(loaded, "regularizers" if run.regularizers else "model"):
        regularizers = regularizer_setup.build(run, model, data)
        flat = FlatParameters(regularizer_setup.exchanged_modules(run, model, regularizers))
    if resume != NOT_RESUMED:
        check_size(directory.checkpoints, flat.dimension)
    with locate_errors(loaded):
        steps = step_count(run, batches)
        # Building the optimizer takes a second and cannot fail for built-in components.
        if run.regularizers or any(custom_components(run)):
            LocalTrainer(run, model, model, batches, torch.device("cpu"), regularizers)
    with locate_errors(loaded, "optimizer"):
        check_warmup(run.optimizer.schedule, steps)
    vector, blocks = flat.vector.nbytes, exchange.blocks_of(flat.dimension)
    slots = exchange.message_slots(flat.dimension)
    workers_here = here or run.run.workers
    memory_option, one_host = getattr(exchange, "memory", ""), workers_here == run.run.workers
    # Jobs of torchrun have no other place for messages. If GPU memory turns out to be unusable, the workers refuse it.
    on_gpu = accelerators and (memory_option == "device" or (memory_option == "auto" and job is not None and one_host))
    # The host of the server has a buffer for each worker of the job.
    started = workers or (run.run.workers if method.has_server else workers_here)
    needed = shared_memory(started, run.run.max_workers, vector, 0 if on_gpu else slots, method.has_server, blocks)
    check_shared_memory(needed, job)
    memory = memory_per_worker(run, exchange, flat, model.parameters())
    if not one_host:
        received = exchange.receive_buffers(flat.dimension, run.run.workers)
        memory["messages of other hosts"] = received * vector // blocks
    if accelerators:
        kept = 0 if method.gossips else memory["exchange"]  # messages may be in the memory of the host
        check_gpu_memory(memory | {"weights": memory["weights"] + kept}, workers_here, run.train.shard, gpus)
    # After a join, more workers are here than the job began with.
    elsewhere = max(0, run.run.workers - workers_here) if slots and run.run.eval_every else 0
    check_memory(memory, workers_here, accelerators, elsewhere)
    open_file_limit.check(workers_here, slots)
    load_fence()  # refuses processors for which a library is missing
    if method.has_server:
        check_socket_path(root())
    samples = batches.batch_size * run.train.grad_accum_steps
    going_on, dimension = resume != NOT_RESUMED, flat.dimension
    plan = Plan(loaded, directory, going_on, method, dimension, steps, samples, needed, accelerators)
    if going_on and not plan.is_finished() and (stored := stored_config(directory)):
        for change in changed_settings(stored, run):
            print(f"{directory.path}: {change}", file=sys.stderr)
    return plan


def _check_shard(run: Run, method: type[Exchange], batch_size: int) -> None:
    """Check that the processes of a worker can train together.

    Raises:
        UserError: the method, the regularizers or the batch size do not allow it.
    """
    count = run.train.shard
    if count > 1 and not method.shards:
        raise UserError(
            f"got shard {count} with exchange.method {run.exchange.method}, expected gosgd, fully_sync, persyn or easgd"
        )
    if count > 1 and run.regularizers:
        raise UserError(
            f"got shard {count} with regularizers, which need the activations of a whole batch; remove them"
        )
    if count > 1 and run.train.channels_last:
        raise UserError(f"got shard {count} with channels_last, which FSDP2 does not support; remove one of them")
    if count > 1 and getattr(run.exchange, "trace", "off") != "off":
        raise UserError(
            f"got shard {count} with exchange.trace, expected off: a trace holds the weights of one process"
        )
    if batch_size % count:
        raise UserError(f"got shard {count} with data.batch_size {batch_size}, expected a multiple of {count}")
