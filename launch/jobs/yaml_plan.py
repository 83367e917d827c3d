"""Checks a job completely before anything is written or started."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from gosgd.configs import LoadedConfig, dump
from gosgd.configs.loader import flatten
from gosgd.gossip.communication.membership import open_file_limit
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.replication import supports_replication
from gosgd.gossip.runtime.devices.device_assignment import require_gpu
from gosgd.gossip.runtime.lifecycle.shared_memory_space import check_room, shared_memory
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.config_on_resume import changed_settings
from gosgd.launch.jobs.encoding_on_resume import encoding_to_resume
from gosgd.launch.jobs.file_digests import PATH_KEY, file_digests, recorded_digests, with_changes
from gosgd.launch.jobs.job_definition import JobPlan, fallback_to_host_memory, with_directory
from gosgd.launch.jobs.library_shared_memory import check_library_room, library_needs
from gosgd.launch.jobs.load_config import (
    custom_components,
    exchange_options,
    for_resuming,
    locate_errors,
    planned_model,
    run_folder,
    stored_config,
)
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.launch.jobs.memory_check import (
    LAUNCHER_BYTES,
    check_gpu_memory,
    check_memory,
    memory_per_worker,
    process_memory,
    with_replicas,
)
from gosgd.launch.process_setup import may_have_own_gpu
from gosgd.launch.supervisor.job_spec import Command, Fallback, limits_of
from gosgd.regularizers import Regularizer
from gosgd.trainers import data as datasets
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.best_model import Criterion, stored_best
from gosgd.trainers.checkpoints.model_folder import has_adapter, tokenizer_warning
from gosgd.trainers.checkpoints.personal_warm_start import personal_layer_warnings
from gosgd.trainers.checkpoints.selection import check_size, find_common_step
from gosgd.trainers.checkpoints.warm_start import WarmStart
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import CustomData, FilesConfig, split_options
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.data.sampling.partitions import OwnConfig, seed_of
from gosgd.trainers.data.shared_dataset import SharedDataset
from gosgd.trainers.evaluation.held_out_digest import held_out_digest
from gosgd.trainers.evaluation.monitor import (
    criterion_of,
    has_stopped_early,
    monitor_conflict,
    monitor_warnings,
    recorded_held_out_digest,
)
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.train_step import LocalTrainer, check_fit, needs_check, step_count, training_batches
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.optim.fine_tuning_advice import fine_tuning_warnings
from gosgd.trainers.optim.learning_rate_schedule import check_warmup
from gosgd.trainers.run_data import data_of_run
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.simulation import check_one_host, check_simulation
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.utils.errors import UserError, one_line
from gosgd.utils.usable_memory import allocated_memory


@dataclass(frozen=True, kw_only=True)
class YamlPlan(JobPlan):
    """A YAML job that has been checked.

    Attributes:
        exchange: the options of the exchange method.
        criterion: of `train.monitor`, if the job has it.
    """

    loaded: LoadedConfig[RunConfig]
    exchange: MethodConfig
    dataset: SharedDataset
    criterion: Criterion | None = None

    @property
    def run(self) -> RunConfig:
        """The configuration."""
        return self.loaded.config

    def setting(self, name: str) -> str:
        """Return the YAML key of a limit."""
        return f"run.{name}"

    def prepare_directory(self) -> None:
        """Also record the user's files. Those of earlier jobs count if their training continues."""
        continues = any(self.directory.checkpoints.glob("*/*.safetensors"))
        earlier = recorded_digests(self.directory) if continues else {}
        super().prepare_directory()
        files = with_changes(earlier, file_digests(self.run, self.directory.path))
        self.directory.add_to_environment(files=files)
        self.record_held_out_digest()
        for name in earlier:
            if files[name] != earlier[name]:
                print_message(
                    f"warning: {name} has changed since this run last trained; the run continues with the new version"
                )

    def record_held_out_digest(self) -> None:
        """Pass the digest on to the workers, unless a launcher that shares the run directory has done so."""
        if self.criterion is not None and "held_out_digest" not in self.directory.read_environment():
            self.directory.add_to_environment(held_out_digest=self.criterion.held_out_digest)

    def workers_have_started(self) -> None:
        """Record the files that have changed since the job began, because the new processes may have read them."""
        if recorded := recorded_digests(self.directory):
            current = file_digests(self.run, self.directory.path)
            if (files := with_changes(recorded, current)) != recorded:
                self.directory.add_to_environment(files=files)

    def local_files(self) -> LocalFiles:
        """Read the user's modules and the files of the data."""
        return files_of(self.run)

    def worker_command(self, further_arguments: Sequence[str]) -> Command:
        arguments = [str(self.directory.resolved.absolute()), str(int(self.resume)), *further_arguments]
        return Command("gosgd.launch.workers.yaml_main", arguments)

    def fallback(self, output: Sequence[str]) -> Fallback | None:
        """Return the override that moves a worker's messages to host memory, if it has failed with a CUDA error."""
        if self.exchange.message_memory() == "host":
            return None
        return fallback_to_host_memory(output, "exchange.memory=host")

    def check_that_workers_can_join(self, flag: str) -> None:
        """Refuse further workers for a job with `data.partition` or simulated time."""
        check_one_host(self.run, flag)
        if split_options(self.run.data).partition is not None:
            raise UserError(
                f"{flag}: no worker can join, because data.partition divides all samples among the job's"
                f" {self.workers} workers; start all workers together, on several hosts with torchrun"
            )

    def newest_common_step(self) -> int | None:
        """Return the newest step of which all workers have a checkpoint, or None if there is none."""
        found = find_common_step(self.directory.checkpoints, self.workers)
        return None if found is None else found.step

    def is_finished(self) -> bool:
        """Return whether the run that this job would continue has made all its steps, or has stopped early."""
        summary = self.directory.stored_summary()
        made = summary.get("steps", 0)
        needed = self.steps
        epochs = self.run.train.epochs
        if epochs and summary.get("epochs"):  # an epoch may have another number of steps now
            needed = round(made * epochs / summary["epochs"])
        is_complete = made >= needed or has_stopped_early(self.run, self.directory, self.criterion)
        return self.resume and summary.get("interrupted") is False and is_complete

    def describe_if_finished(self) -> str | None:
        """Return the line that says that there is nothing to do, or None if there is."""
        if not self.is_finished():
            return None
        if has_stopped_early(self.run, self.directory, self.criterion):
            return f"{self.directory.path}: the run has stopped early; raise train.monitor.patience to continue it"
        length = "train.epochs" if self.run.train.epochs else "train.steps"
        return f"{self.directory.path}: the run is finished; raise {length} to continue it"

    def describe(self) -> str:
        """Return one line for `gosgd train --dry-run`."""
        steps = f"{self.steps:,} steps each"
        if self.run.train.epochs and isinstance(split_options(self.run.data).partition, OwnConfig):
            steps += " if all shards are as large as the first"
        return (
            f"{self.run.name}: {self.workers} workers, {self.run.exchange.method}, {self.parameters:,} parameters,"
            f" {steps}, {self.shared_memory:,} bytes of shared memory, into {self.directory.path}"
        )


def files_of(run: RunConfig) -> LocalFiles:
    """Read the user's modules, and the files that the settings of the data name."""
    settings = flatten({"data": run.data.model_dump(mode="json")})
    if isinstance(run.data, FilesConfig):  # the folder of a published data set may hold others too
        settings = {}
    paths = {key: value for key, value in settings.items() if PATH_KEY.fullmatch(key) and isinstance(value, str)}
    return LocalFiles.of_components([path.partition(":")[0] for _, path in custom_components(run)], paths)


class Components(NamedTuple):
    """What the workers of a job will build. The weights of the model may have no memory."""

    method: type[Exchange]
    exchange: MethodConfig
    data: datasets.Data
    model: nn.Module
    flat: FlatParameters
    steps: int
    warm_start: Sequence[str] = ()
    regularizers: Sequence[Regularizer] = ()
    data_bytes: int = 0


def check_settings(
    loaded: LoadedConfig[RunConfig], stored: RunConfig | None = None
) -> tuple[type[Exchange], MethodConfig]:
    """Make the checks that need neither the data nor the model, and return the exchange method with its options.

    Args:
        stored: the configuration of the run that the job resumes.

    Raises:
        UserError: an option is out of range, or conflicts with another one.
    """
    run = loaded.config
    method, exchange = exchange_options(loaded)
    with locate_errors(loaded, "simulate"):
        check_simulation(run)
    with locate_errors(loaded, "run"):
        loggers.check(run.run.loggers)
    with locate_errors(loaded, "train"):
        _check_processes(run, method, exchange)
        # Earlier releases accepted this, and their runs resume with a warning.
        if (conflict := monitor_conflict(run)) and not (stored and monitor_conflict(stored)):
            raise UserError(conflict)
    return method, exchange


def build_components(
    loaded: LoadedConfig[RunConfig],
    accelerators: bool,
    encoding: Encoding | None = None,
    stored: RunConfig | None = None,
) -> Components:
    """Make the checks of a job that depend neither on its host nor on its run directory, also for `gosgd validate`.

    Args:
        encoding, stored: the encoding and the configuration of the run that the job resumes.

    Raises:
        UserError: a component cannot be built, or an option is out of range.
    """
    run = loaded.config
    method, exchange = check_settings(loaded, stored)
    with locate_errors(loaded, "data"):
        allocated = allocated_memory()
        data = data_of_run(run, encoding)
        data_bytes = max(0, round(allocated_memory() - allocated, -7))  # rounded, so that the advice is repeatable
        batches = training_batches(run, data, WorkerId(0, 0), run.run.workers)
    with locate_errors(loaded, "train"):
        _check_batch_size(run, data.batch_size)
    with locate_errors(loaded, "task" if run.task else "data"):
        task = tasks.build(run.task, data)
    with locate_errors(loaded, "model"):
        model = planned_model(run, data)
        # A custom model may need the accelerator. Lazy layers get their shapes in the first forward pass.
        if needs_check(run) and (not accelerators or any(map(is_lazy, model.parameters()))):
            with Precision(run.train.precision, torch.device("cpu")).forward():  # some kernels accept only 16 bits
                check_fit(run, task, model, data.example(), data)
    with locate_errors(loaded, "train"):
        warm_start = [] if run.train.init_from is None else WarmStart(run, model).describe(data.encoding())
    with locate_errors(loaded, "regularizers" if run.regularizers else "model"):
        regularizers = regularizer_setup.build(run, model, data)
    with locate_errors(loaded, "exchange" if exchange.local_patterns() else "model"):
        flat = regularizer_setup.exchanged_vector(run, model, regularizers)
    if run.train.init_from is not None:
        with locate_errors(loaded, "train"):
            warm_start += [f"warning: train.init_from: {text}" for text in personal_layer_warnings(run, model, flat)]
    with locate_errors(loaded):
        steps = step_count(run, batches)
        # Building the optimizer takes a second and cannot fail for built-in components without groups.
        if run.regularizers or run.optimizer.groups or any(custom_components(run)):
            LocalTrainer(run, model, model, batches, torch.device("cpu"), regularizers)
    with locate_errors(loaded, "optimizer"):
        check_warmup(run.optimizer.schedule, steps)
    return Components(method, exchange, data, model, flat, steps, warm_start, regularizers, data_bytes)


def visible_gpus(run: RunConfig) -> int:
    """Return the number of GPUs on this host that a job may use."""
    return torch.accelerator.device_count() if run.run.device != "cpu" else 0


def report_settings(loaded: LoadedConfig[RunConfig], exchange: MethodConfig | None) -> None:
    """Print the warnings about the configuration, and about the exchange if its options are given."""
    run = loaded.config
    with locate_errors(loaded, "exchange"):
        of_exchange = [] if exchange is None else list(exchange.with_seed(run.seed).warnings(run.run.workers))
    for warning in [*of_exchange, *loaded.warnings]:
        print_message(f"warning: {warning}")


def report_components(run: RunConfig, components: Components, has_checkpoint: bool = False) -> None:
    """Print what was read from the user's files, and the warnings about the data and the model."""
    data = components.data
    if data.summary is not None:
        print_message(f"data: {one_line(data.summary)}")
    for warning in [
        *data.warnings,
        *monitor_warnings(run, components.steps),
        tokenizer_warning(components.model, data),
    ]:
        if warning:
            print_message(f"warning: {one_line(warning)}")
    if has_checkpoint:  # it replaces the initial weights
        return
    for line in components.warm_start:
        print_message(one_line(line))
    if run.train.init_from is not None or isinstance(run.model, PretrainedConfig):
        for warning in fine_tuning_warnings(components.exchange):
            print_message(f"warning: {warning}")


def make_plan(
    loaded: LoadedConfig[RunConfig],
    resume: str,
    workers: int | None = None,
    here: int | None = None,
    job: ShmDirectory | None = None,
    components: Components | None = None,
    encoding: Encoding | None = None,
) -> YamlPlan:
    """Check a job by building the data, model and regularizers of its workers.

    A job that resumes a run keeps its stored settings, except those that the user has set. These changes are printed,
    and so is what was read from the data files.

    Args:
        resume: `never`, `auto`, or the directory of an earlier run.
        workers: number of workers to start; `run.workers` by default.
        here: number of workers on this host; `run.workers` by default.
        job: shared-memory directory of the job, if it exists already.
        components: the result of `build_components`, if the caller has it.
        encoding: that of the job, if it is running already.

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
    gpus = visible_gpus(run)
    if run.run.device == "cuda" and not gpus:  # otherwise the workers check it, so that this process stays off CUDA
        require_gpu()
    accelerators = gpus > 0
    if encoding is None and resume != NOT_RESUMED:
        encoding = encoding_to_resume(run, directory)
    if components is None or encoding not in (None, components.data.encoding()):
        components = build_components(loaded, accelerators, encoding, stored_config(directory))
    method, exchange, data, model, flat, steps, *_ = components
    if resume != NOT_RESUMED:
        check_size(directory.checkpoints, flat.dimension)
        _check_same_shards(run, directory)
        _check_same_clock(run, directory)
    method_traits = method.supervision(run.exchange.method, exchange)
    workers_here = here or run.run.workers
    if workers_here < run.run.workers:
        check_one_host(run, "several hosts")
    started = workers or method_traits.members_on_first_host(workers_here, run.run.workers)
    needed = _shared_memory_of(run, exchange, flat, method_traits.servers, started, workers_here, accelerators, job)
    if warning := check_room(needed, job):
        print_message(warning)
    check_library_room(library_needs(run, data, workers or workers_here, gpus), needed)
    try:
        _check_memory_of(run, components, workers_here, gpus, exact=False)
    except UserError:
        _check_memory_of(run, components, workers_here, gpus, exact=True)
    open_file_limit.check(workers_here, exchange.message_slots(flat.dimension))
    load_fence()  # refuses processors for which a library is missing
    method_traits.check_host()
    going_on = resume != NOT_RESUMED
    with locate_errors(loaded):
        criterion = _monitor_criterion(run, data, directory)
    plan = YamlPlan(
        loaded=loaded,
        description=dump(with_directory(run, None)),
        encoding=data.encoding().to_json(),
        exchange=exchange,
        dataset=SharedDataset(run.data, data),
        criterion=criterion,
        directory=directory,
        method_traits=method_traits,
        limits=limits_of(run.run, run.train.threads),
        workers=run.run.workers,
        resume=going_on,
        parameters=flat.dimension,
        steps=steps,
        samples=data.batch_size * run.train.grad_accum_steps,
        shared_memory=needed,
        accelerators=accelerators,
    )
    if not plan.is_finished():
        directory.check_room(_bytes_of_final_model(run, model, flat), "run.dir")
    if going_on and not plan.is_finished() and (stored := stored_config(directory)):
        for change in changed_settings(stored, run):
            print(f"{directory.path}: {change}", file=sys.stderr)
    report_components(run, components, has_checkpoint=any(directory.checkpoints.glob("worker-*/step-*")))
    # Under torchrun this process trains, and a look ahead would advance a stateful schedule.
    report_settings(loaded, exchange if job is None else None)
    return plan


def _monitor_criterion(run: RunConfig, data: datasets.Data, directory: RunDirectory) -> Criterion | None:
    """Return how this job compares models.

    Raises:
        UserError: the best model of an earlier job is damaged.
    """
    if run.train.monitor is None:
        return None
    best = stored_best(directory.best)
    lacks_digest = best is not None and not (best.criterion.held_out_digest or recorded_held_out_digest(directory))
    continues_without = lacks_digest and _has_same_data(run, directory)
    return criterion_of(run, data, None if continues_without else held_out_digest(run, data))


def _has_same_data(run: RunConfig, directory: RunDirectory) -> bool:
    """Return whether the data settings, the task and the user's files are those of the last job."""
    stored, recorded = stored_config(directory), recorded_digests(directory)
    if stored is None:
        return False
    ignored = {"data": {"batch_size", "eval_batch_size", "loader_workers", "download"}}
    before, now = (one.model_dump(include={"data", "task"}, exclude=ignored) for one in (stored, run))
    files = file_digests(run, directory.path)
    return before == now and all(recorded.get(name, digest).endswith(digest) for name, digest in files.items())


def _check_same_shards(run: RunConfig, directory: RunDirectory) -> None:
    """Refuse to resume if the same `data.partition` would now give the workers other samples."""
    partition = split_options(run.data).partition
    if partition is None or isinstance(partition, OwnConfig) or not any(directory.checkpoints.glob("worker-*/step-*")):
        return
    stored = stored_config(directory)
    if stored is None or stored.data.partition != run.data.partition:
        return
    before, now = (f"{one.run.workers} workers and seed {seed_of(partition, one.seed)}" for one in (stored, run))
    if now != before:
        raise UserError(
            f"--resume: the data was partitioned with {before}, but this job has {now}; use the original values, or"
            " change data.partition.seed to repartition the data"
        )


def _check_same_clock(run: RunConfig, directory: RunDirectory) -> None:
    """Reject a resume that would join simulated and wall-clock time in one learning curve."""
    stored = stored_config(directory)
    if stored is not None and (stored.simulate is None) != (run.simulate is None):
        got, expected = ("wall-clock" if one.simulate is None else "simulated" for one in (run, stored))
        raise UserError(
            f"--resume: got a job that uses {got} time, expected {expected} time as in {directory.path}; keep that"
            f" run's `simulate` setting, or start a new run with train.init_from={directory.path} to keep the weights"
        )


def _bytes_of_final_model(run: RunConfig, model: nn.Module, flat: FlatParameters) -> int:
    """Return the size of the weights in final/. An adapter is saved without its pretrained base."""
    only_adapter = isinstance(run.model, PretrainedConfig) and has_adapter(model)
    return sum(weight.nbytes for weight in model.parameters() if weight in flat or not only_adapter)


def _shared_memory_of(
    run: RunConfig,
    exchange: MethodConfig,
    flat: FlatParameters,
    servers: int,
    started: int,
    here: int,
    accelerators: bool,
    job: ShmDirectory | None,
) -> int:
    """Return the bytes of shared memory that `started` workers need, on a host that has `here` workers in all."""
    memory = exchange.message_memory()
    # Pods have no spare shared memory. If GPU memory turns out to be unusable, the workers refuse the job.
    tries_gpu_only = memory == "auto" and job is not None and here == run.run.workers
    on_gpu = accelerators and (memory == "device" or tries_gpu_only)
    slots = 0 if on_gpu else exchange.message_slots(flat.dimension)
    blocks = exchange.blocks_of(flat.dimension)
    return shared_memory(started, run.run.capacity, flat.vector.nbytes, slots, servers, blocks, exchange.publishes)


def _check_memory_of(run: RunConfig, components: Components, here: int, gpus: int, exact: bool) -> None:
    """Check that the workers of this host fit into its memory and into its GPUs."""
    exchange, flat, model = components.exchange, components.flat, components.model
    memory = memory_per_worker(run, exchange, flat, model.parameters(), model, exact)
    memory["process"] = process_memory(run, gpus > 0)
    if isinstance(run.data, CustomData):
        memory["custom data"] = run.train.processes * components.data_bytes
    if here != run.run.workers:
        received = exchange.receive_buffers(flat.dimension, run.run.workers)
        memory["messages of other hosts"] = received * flat.vector.nbytes // exchange.blocks_of(flat.dimension)
    if gpus:
        on_gpu = round(exchange.copies_on_device(flat.dimension) * flat.vector.nbytes)
        sharing = 1 if may_have_own_gpu() else here
        check_gpu_memory(
            memory | {"weights": memory["weights"] + on_gpu}, sharing, run.train.shard, gpus, run.train.replicate
        )
    # After a join, more workers are here than the job began with.
    elsewhere = max(0, run.run.workers - here) if exchange.evaluates_other_hosts and run.run.eval_every else 0
    check_memory(
        with_replicas(memory, run.train.replicate), here, gpus > 0, elsewhere, LAUNCHER_BYTES + components.data_bytes
    )


def _check_processes(run: RunConfig, method: type[Exchange], exchange: MethodConfig) -> None:
    """Check that the processes of a worker can train together.

    Raises:
        UserError: the method or the regularizers do not allow it.
    """
    count = run.train.shard
    if count > 1 and not method.kind.shards:
        raise UserError(
            f"got train.shard {count} with exchange.method {run.exchange.method}, expected"
            f" {METHODS.listed(lambda kind: kind.shards)}: other methods do not support sharded models"
        )
    if run.train.processes > 1 and exchange.local_patterns():
        raise UserError(
            f"exchange.local needs one process per worker, but got train.{run.train.processes_key}"
            f" {run.train.processes}; set it to 1"
        )
    if count > 1 and isinstance(exchange, GoSGDConfig):
        exchange.check_sharding()
    if count > 1 and run.regularizers:
        raise UserError(
            f"got train.shard {count} with regularizers, which need the activations of a whole batch; remove the"
            " regularizers, or set train.shard to 1"
        )
    if count > 1 and run.train.channels_last:
        raise UserError(
            f"got train.shard {count} with train.channels_last, which FSDP2 does not support; remove one of them"
        )
    if count > 1 and exchange.trace != "off":
        raise UserError(f"exchange.trace cannot record a sharded model (shard {count}); set exchange.trace to off")
    if run.train.replicate > 1 and not supports_replication(method):
        raise UserError(
            f"got train.replicate {run.train.replicate} with exchange.method {run.exchange.method}, which needs one"
            " process per worker; choose another method"
        )
    if method.kind.divides_batches and run.train.compile == "reduce-overhead":
        raise UserError(
            f"compile=reduce-overhead cannot be used with exchange.method {run.exchange.method}, because its CUDA"
            " graphs overwrite the gradients of the previous pass; use compile: true"
        )


def _check_batch_size(run: RunConfig, batch_size: int) -> None:
    key, processes = run.train.processes_key, run.train.processes
    if batch_size % processes:
        raise UserError(
            f"got train.{key} {processes} with data.batch_size {batch_size}, expected a batch size that is a multiple"
            f" of {processes}"
        )
