"""Validates and plans a YAML job before any file is written or any worker is started."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from gosgd.configs import LoadedConfig, dump
from gosgd.configs.loader import flatten
from gosgd.configs.user_components import check_call, import_callable, signature
from gosgd.gossip.communication.membership import open_file_limit
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.devices.device_assignment import require_gpu
from gosgd.gossip.runtime.lifecycle.shared_memory_space import check_free_space, shared_memory
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.cluster_prediction import timeout_warning
from gosgd.launch.jobs.config_on_resume import changed_settings
from gosgd.launch.jobs.encoding_on_resume import encoding_to_resume
from gosgd.launch.jobs.file_digests import PATH_KEY_REGEX, file_digests, merge_digests, recorded_digests
from gosgd.launch.jobs.job_definition import JobPlan, fallback_to_host_memory, with_run_dir
from gosgd.launch.jobs.library_shared_memory import check_library_shm, library_shm_bytes
from gosgd.launch.jobs.load_config import (
    build_model_for_planning,
    custom_components,
    exchange_options,
    locate_errors,
    reload_for_resume,
    resolve_run_dir,
    stored_config,
)
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.launch.jobs.memory_check import (
    LAUNCHER_BYTES,
    add_replica_memory,
    check_gpu_memory,
    check_memory,
    memory_per_worker,
    process_memory,
)
from gosgd.launch.process_setup import may_use_virtual_local_rank
from gosgd.launch.supervisor.job_spec import Command, RestartFallback, limits_from_options
from gosgd.regularizers import Regularizer
from gosgd.trainers import data as datasets
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.best_model import SelectionCriterion, read_best_model
from gosgd.trainers.checkpoints.model_folder import has_adapter, tokenizer_warning
from gosgd.trainers.checkpoints.personal_warm_start import personal_layer_warnings
from gosgd.trainers.checkpoints.selection import (
    check_checkpoint_numel,
    find_common_step,
    last_saved_job,
    read_all_metadata,
)
from gosgd.trainers.checkpoints.warm_start import WarmStart
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import CustomData, FilesConfig, split_options
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.data.sampling.partitions import OwnConfig, partition_seed
from gosgd.trainers.data.shared_dataset import SharedDataset
from gosgd.trainers.evaluation.held_out_digest import held_out_digest
from gosgd.trainers.evaluation.monitor import (
    has_stopped_early,
    monitor_conflict,
    monitor_warnings,
    recorded_held_out_digest,
    selection_criterion,
    selection_on_test_data,
)
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import (
    check_forward_pass,
    needs_forward_check,
    rebuild_from_checkpoints,
    training_batches,
)
from gosgd.trainers.local_step.task_batches import step_count
from gosgd.trainers.local_step.weight_precision import check_weight_precision
from gosgd.trainers.loop.evaluator import loop_criterion
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.optim.fine_tuning_advice import fine_tuning_warnings
from gosgd.trainers.optim.learning_rate_schedule import check_warmup
from gosgd.trainers.run_data import load_run_data
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.score_on_test_set import add_test_score
from gosgd.trainers.simulation import check_one_host, check_simulation, sized_options
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError, one_line
from gosgd.utils.stored_selection import selection_of_run
from gosgd.utils.usable_memory import allocated_memory

_TESTS_MODELS_SINCE = 14
"""The first version of the run directory with a test score. Runs that earlier releases finished stay as they are."""


@dataclass(frozen=True, kw_only=True)
class YamlPlan(JobPlan):
    """Everything needed to start the workers of a `gosgd train` job whose config has been validated."""

    loaded: LoadedConfig[RunConfig]
    exchange: MethodConfig
    dataset: SharedDataset
    criterion: SelectionCriterion | None = None  # how the best model is selected, if `train.monitor` is set

    @property
    def run(self) -> RunConfig:
        return self.loaded.config

    def setting(self, name: str) -> str:
        return f"run.{name}"

    def prepare_directory(self) -> None:
        """Create the run directory, save hashes of the code and data files, and warn if any changed before a resume."""
        has_trained = any(self.directory.checkpoints.glob("*/*.safetensors"))
        previous_digests = recorded_digests(self.directory) if has_trained else {}
        super().prepare_directory()
        digests = merge_digests(previous_digests, file_digests(self.run, self.directory.path))
        self.directory.update_env_file(files=digests)
        self.record_held_out_digest()
        for name in previous_digests:
            if digests[name] != previous_digests[name]:
                print_message(
                    f"warning: {name} has changed since this run last trained; the run continues with the new version"
                )

    def record_held_out_digest(self) -> None:
        """Save the validation set's hash once, so workers can tell if an earlier best score used the same data."""
        if self.criterion is not None and "held_out_digest" not in self.directory.read_environment():
            self.directory.update_env_file(held_out_digest=self.criterion.held_out_digest)

    def on_workers_started(self) -> None:
        """Rehash the code and data files, since a newly started worker may have loaded versions edited since launch."""
        if old_digests := recorded_digests(self.directory):
            new_digests = file_digests(self.run, self.directory.path)
            if (digests := merge_digests(old_digests, new_digests)) != old_digests:
                self.directory.update_env_file(files=digests)

    def complete_results(self) -> None:
        is_current = self.directory.check_version() >= _TESTS_MODELS_SINCE
        if is_current and (problem := add_test_score(self.run, self.directory)):
            print_message(problem)

    def local_files(self) -> LocalFiles:
        return hash_user_files(self.run)

    def worker_command(self, extra_arguments: Sequence[str]) -> Command:
        arguments = [str(self.directory.resolved.absolute()), str(int(self.resume)), *extra_arguments]
        return Command("gosgd.launch.workers.yaml_main", arguments)

    def fallback(self, output: Sequence[str]) -> RestartFallback | None:
        """If a worker failed with a CUDA error, return an override that moves its message buffers to CPU memory."""
        if self.exchange.message_memory() == "host":
            return None
        return fallback_to_host_memory(output, "exchange.memory=host")

    def check_joinable(self, flag: str) -> None:
        """Raise a `UserError` if no workers can be added, because the data is partitioned or the job is simulated."""
        check_one_host(self.run, flag)
        if split_options(self.run.data).partition is not None:
            raise UserError(
                f"{flag}: no worker can join, because data.partition divides all samples among the job's"
                f" {self.workers} workers; start all workers together, on several hosts with torchrun"
            )

    def checkpoints_early(self) -> bool:
        return self.run.run.checkpoint_every == "auto"

    def runs_script(self) -> bool:
        return False

    def has_checkpoints(self) -> bool:
        return self.run.run.checkpoint_every != 0 and last_saved_job(self.directory.checkpoints) >= 0

    def latest_checkpoint_step(self) -> int | None:
        """Return the step from which the workers would resume, or None."""
        if not self.method_traits.steps_together:
            saved = read_all_metadata(self.directory.checkpoints)
            return max((one.job, one.job_step or one.step) for one in saved)[1] if saved else None
        checkpoint = find_common_step(self.directory.checkpoints, self.workers)
        return None if checkpoint is None else checkpoint.step

    def is_finished(self) -> bool:
        """Return whether the run being resumed has already completed all its steps or stopped early."""
        summary = self.directory.stored_summary()
        completed_steps = summary.get("steps", 0)
        target_steps = self.steps
        epochs = self.run.train.epochs
        if epochs and summary.get("epochs"):  # the number of steps per epoch may have changed
            target_steps = round(completed_steps * epochs / summary["epochs"])
        is_complete = 0 < target_steps <= completed_steps or has_stopped_early(self.run, self.directory, self.criterion)
        return self.resume and summary.get("interrupted") is False and is_complete

    def describe_if_finished(self) -> str | None:
        if not self.is_finished():
            return None
        if has_stopped_early(self.run, self.directory, self.criterion):
            return f"{self.directory.path}: the run has stopped early; raise train.monitor.patience to continue it"
        duration_key = "train.epochs" if self.run.train.epochs else "train.steps"
        return f"{self.directory.path}: the run is finished; raise {duration_key} to continue it"

    def describe(self) -> str:
        """Return the one-line job summary that `gosgd train --dry-run` prints."""
        steps_text = f"{self.steps:,} steps each" if self.steps else f"{self.run.train.epochs:g} epochs"
        job_text = f"{self.run.name}: {self.workers} workers, {self.run.exchange.method}"
        if self.run.loop is not None:
            return f"{job_text}, the loop {self.run.loop.path}, {steps_text}, into {self.directory.path}"
        if self.run.train.epochs and isinstance(split_options(self.run.data).partition, OwnConfig):
            steps_text += " if all shards are as large as the first"
        return (
            f"{job_text}, {self.parameters:,} parameters,"
            f" {steps_text}, {self.shared_memory:,} bytes of shared memory, into {self.directory.path}"
        )


def hash_user_files(run: RunConfig) -> LocalFiles:
    """Hash the user's modules and the files referenced by the `data` section."""
    settings = flatten(run.model_dump(mode="json", include={"data", "loop"}))
    if isinstance(run.data, FilesConfig):  # a built-in dataset's root may also hold unrelated datasets
        settings = {}
    paths = {key: value for key, value in settings.items() if PATH_KEY_REGEX.fullmatch(key) and isinstance(value, str)}
    return LocalFiles.from_components([path.partition(":")[0] for _, path in custom_components(run)], paths)


class Components(NamedTuple):
    """The dataset, model, etc., built before launch to validate the config. The model may be on the meta device."""

    method: type[Exchange]
    exchange: MethodConfig
    data: datasets.Data
    model: nn.Module
    flat: FlatParameters
    steps: int
    warm_start: Sequence[str] = ()  # messages about the weights loaded from `train.init_from`
    regularizers: Sequence[Regularizer] = ()
    data_bytes: int = 0


def check_settings(
    loaded: LoadedConfig[RunConfig], stored: RunConfig | None = None
) -> tuple[type[Exchange], MethodConfig]:
    """Run the checks that need neither the data nor the model, and return the exchange method with its options.

    Raises:
        UserError: an option is out of range, or conflicts with another one.
    """
    run = loaded.config
    method, exchange = exchange_options(loaded)
    if run.loop is not None:
        with locate_errors(loaded, "loop"):
            function = import_callable("function", run.loop.path, "a function")
            if not signature(function).parameters:
                raise UserError(
                    f"got {run.loop.path} without arguments, expected the worker as its first: def main(worker)"
                )
            check_call("function", run.loop.path, function, None, **run.loop.options())
    with locate_errors(loaded, "simulate"):
        check_simulation(run)
    with locate_errors(loaded, "run"):
        loggers.check_logger_names(run.run.loggers)
    with locate_errors(loaded, "train"):
        check_parallelism(run, method, exchange)
        # Older gosgd versions accepted conflicting `train.monitor` options, so let runs saved with them resume.
        if (conflict := monitor_conflict(run)) and not (stored and monitor_conflict(stored)):
            raise UserError(conflict)
        if (problem := selection_on_test_data(run)) and not (stored and selection_on_test_data(stored)):
            Checks(run.run.allow).fail("selection_on_test_data", problem)
    return method, exchange


def build_components(
    loaded: LoadedConfig[RunConfig],
    accelerators: bool,
    encoding: Encoding | None = None,
    stored: RunConfig | None = None,
) -> Components:
    """Build the data, model and regularizers, running all checks that are independent of the host and run directory.

    Args:
        encoding: existing input preprocessing to reuse, such as a resumed run's, instead of fitting it again.
        stored: the saved config of the run being resumed, if any.

    Raises:
        UserError: a component cannot be built, or an option is out of range.
    """
    run = loaded.config
    method, exchange = check_settings(loaded, stored)
    with locate_errors(loaded, "data"):
        bytes_before = allocated_memory()
        data = load_run_data(run, encoding)
        data_bytes = max(0, round(allocated_memory() - bytes_before, -7))  # round to 10 MB to hide measurement noise
        batches = training_batches(run, data, WorkerId(0, 0), run.run.workers)
    with locate_errors(loaded, "train"):
        _check_batch_size(run, data.batch_size)
    with locate_errors(loaded, "task" if run.task else "data"):
        task = tasks.build(run.task, data)
    with locate_errors(loaded, "model"):
        model = build_model_for_planning(run, data)
        # Skip the CPU forward pass in GPU jobs, whose model may need a GPU, unless lazy layers must get their shapes.
        if needs_forward_check(run) and (not accelerators or any(map(is_lazy, model.parameters()))):
            with Precision(run.train.precision, torch.device("cpu")).forward():  # some kernels require fp16 or bf16
                check_forward_pass(run, task, model, data.example(), data)
    with locate_errors(loaded, "train"):
        warm_start = (
            []
            if run.train.init_from is None
            else WarmStart(run, model, rebuild_from_checkpoints).describe(data.encoding())
        )
    with locate_errors(loaded, "regularizers" if run.regularizers else "model"):
        regularizers = regularizer_setup.build(run, model, data)
    with locate_errors(loaded, "exchange" if exchange.local_patterns() else "model"):
        flat = regularizer_setup.flatten_exchanged_weights(run, model, regularizers)
    if run.train.init_from is not None:
        with locate_errors(loaded, "train"):
            warm_start += [f"warning: train.init_from: {text}" for text in personal_layer_warnings(run, model, flat)]
    with locate_errors(loaded):
        steps = step_count(run, batches)
        # Build a throwaway trainer to catch optimizer errors early. This takes about 1 s, so skip it for plain configs.
        if run.regularizers or run.optimizer.groups or any(custom_components(run)):
            SoloTrainer(run, model, batches, torch.device("cpu"), regularizers, task)
    with locate_errors(loaded, "optimizer"):
        check_warmup(run.optimizer.schedule, run.train.schedule_steps or steps)
    exchange = sized_options(exchange, flat.vector, run.simulate, run.run.workers)
    return Components(method, exchange, data, model, flat, steps, warm_start, regularizers, data_bytes)


def visible_gpu_count(run: RunConfig) -> int:
    return torch.accelerator.device_count() if run.run.device != "cpu" else 0


def run_checks(
    loaded: LoadedConfig[RunConfig], exchange: MethodConfig, components: Components | None, steps: int | None
) -> None:
    """Run the named checks that need no worker. For `steps`, see `MethodConfig.find_separation`."""
    run = loaded.config
    checks = Checks(run.run.allow)
    with locate_errors(loaded, "exchange"):
        if problem := exchange.find_separation(run.run.workers, run.seed, steps):
            checks.fail("separate_models", problem)
    if components is not None:
        with locate_errors(loaded, "model"):
            check_weight_precision(run, components.model, checks)
        checks.fail_violations([*components.data.warnings, tokenizer_warning(components.model, components.data)])


def print_config_warnings(loaded: LoadedConfig[RunConfig], exchange: MethodConfig | None) -> None:
    """Print configuration warnings, including those of the exchange method unless `exchange` is None."""
    run = loaded.config
    with locate_errors(loaded, "exchange"):
        exchange_warnings = [] if exchange is None else list(exchange.with_seed(run.seed).warnings(run.run.workers))
    for warning in [*exchange_warnings, *loaded.warnings]:
        print_message(f"warning: {warning}")


def print_component_notices(run: RunConfig, components: Components, has_checkpoint: bool = False) -> None:
    """Print the dataset summary and any warnings about the data and the model."""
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
    if has_checkpoint:  # a checkpoint overwrites the pretrained weights, so skip the messages about them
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
    local_world_size: int | None = None,
    job: ShmDirectory | None = None,
    components: Components | None = None,
    encoding: Encoding | None = None,
) -> YamlPlan:
    """Validate a job by building its dataset, model and regularizers once, and return the plan for launching it.

    A resumed run keeps its stored settings unless the user overrides them. Changes and a dataset summary are printed.

    Args:
        resume: `never`, `auto`, or the directory of an earlier run.
        workers: number of workers to start; `run.workers` by default.
        local_world_size: number of workers on this host; `run.workers` by default.
        job: shared-memory directory of the job, if it exists already.
        encoding: the input preprocessing of the running job that is being joined, reused instead of being fitted again.

    Raises:
        UserError: a component cannot be built, an option is out of range, the run directory cannot be used, or the
            shared memory or the limit of open files is too small.
    """
    loaded = reload_for_resume(loaded, resume)
    run = loaded.config
    directory = RunDirectory(resolve_run_dir(loaded, resume))
    if resume not in (NOT_RESUMED, "auto") and not directory.resolved.is_file():
        raise UserError(f"--resume: got {resume}, expected auto, never, or the directory of an earlier run")
    directory.check(resume != NOT_RESUMED)
    gpus = visible_gpu_count(run)
    if run.run.device == "cuda" and not gpus:  # only count GPUs, to avoid initializing CUDA in the launcher
        require_gpu()
    uses_gpus = gpus > 0
    if resume != NOT_RESUMED:
        _check_same_trainer(run, directory)
    if run.loop is not None:
        return _plan_loop(loaded, directory, resume != NOT_RESUMED, local_world_size, uses_gpus, job)
    if encoding is None and resume != NOT_RESUMED:
        encoding = encoding_to_resume(run, directory)
    if components is None or encoding not in (None, components.data.encoding()):
        with selection_of_run(directory.first_version()):
            components = build_components(loaded, uses_gpus, encoding, stored_config(directory))
    method, exchange, data, model, flat, steps, *_ = components
    if resume != NOT_RESUMED:
        check_checkpoint_numel(directory.checkpoints, flat.dimension)
        _check_same_partition(run, directory)
        _check_same_clock(run, directory)
    method_traits = method.traits.for_job(run.exchange.method, exchange)
    local_workers = local_world_size or run.run.workers
    if local_workers < run.run.workers:
        check_one_host(run, "several hosts")
        exchange = exchange.for_model(flat.vector, None, between_hosts=True)
        components = components._replace(exchange=exchange)
    new_workers = workers or method_traits.members_on_first_host(local_workers, run.run.workers)
    shm_bytes = _required_shared_memory(
        run, exchange, flat, method_traits.servers, new_workers, local_workers, uses_gpus, job
    )
    if warning := check_free_space(shm_bytes, job):
        print_message(warning)
    check_library_shm(library_shm_bytes(run, data, workers or local_workers, gpus), shm_bytes)
    try:
        _check_host_and_gpu_memory(run, components, local_workers, gpus, exact=False)
    except UserError:
        _check_host_and_gpu_memory(run, components, local_workers, gpus, exact=True)
    open_file_limit.check_hard_limit(local_workers, exchange.message_slots(flat.dimension))
    load_fence()  # fails early if this CPU architecture needs a memory fence library that is missing
    method_traits.check_host()
    is_resuming = resume != NOT_RESUMED
    with locate_errors(loaded):
        criterion = _monitor_criterion(run, data, directory)
    plan = YamlPlan(
        loaded=loaded,
        description=dump(with_run_dir(run, None)),
        encoding=data.encoding().to_json(),
        exchange=exchange,
        dataset=SharedDataset(run.data, data),
        criterion=criterion,
        directory=directory,
        method_traits=method_traits,
        limits=limits_from_options(run.run, run.train.threads),
        workers=run.run.workers,
        resume=is_resuming,
        parameters=flat.dimension,
        steps=steps,
        samples=data.batch_size * run.train.grad_accum_steps,
        held_out="validation" if run.data.held_out == "validation" else "test",
        shared_memory=shm_bytes,
        accelerators=uses_gpus,
    )
    if not plan.is_finished():
        directory.check_room(_final_model_bytes(run, model, flat), "run.dir")
    if not _continues_training(plan):
        run_checks(loaded, exchange, components, steps if job is None else None)
    _print_changed_settings(plan)
    print_component_notices(run, components, has_checkpoint=any(directory.checkpoints.glob("worker-*/step-*")))
    # Under torchrun this process goes on to train, so skip the topology warnings: computing them calls the user's
    # topology function, which may be stateful.
    print_config_warnings(loaded, exchange if job is None else None)
    if timeout_advice := timeout_warning(run, exchange, flat, local_workers):
        print_message(f"warning: {timeout_advice}")
    return plan


def _plan_loop(
    loaded: LoadedConfig[RunConfig],
    directory: RunDirectory,
    resume: bool,
    local_workers: int | None,
    uses_gpus: bool,
    job: ShmDirectory | None,
) -> YamlPlan:
    """Plan a `loop` job. Its function may have side effects, so only the workers call it and learn the model's size."""
    run = loaded.config
    method, exchange = check_settings(loaded, stored_config(directory) if resume else None)
    if resume:
        _check_same_clock(run, directory)
    if local_workers is not None and local_workers < run.run.workers:
        check_one_host(run, "several hosts")
    method_traits = method.traits.for_job(run.exchange.method, exchange)
    method_traits.check_host()
    plan = YamlPlan(
        loaded=loaded,
        description=dump(with_run_dir(run, None)),
        exchange=exchange,
        dataset=SharedDataset(None, None),
        criterion=None if run.train.monitor is None else loop_criterion(run),
        directory=directory,
        method_traits=method_traits,
        limits=limits_from_options(run.run, run.train.threads),
        workers=run.run.workers,
        resume=resume,
        steps=run.train.steps or 0,  # only the workers know the length of an epoch
        held_out="held-out",
        accelerators=uses_gpus,
    )
    if not _continues_training(plan):
        run_checks(loaded, exchange, None, run.train.steps if job is None else None)
    _print_changed_settings(plan)
    for warning in monitor_warnings(run, plan.steps):
        print_message(f"warning: {warning}")
    print_config_warnings(loaded, exchange if job is None else None)
    return plan


def _continues_training(plan: YamlPlan) -> bool:
    """A run resumes as it began, even if a check that its release lacked would now keep it from starting."""
    stored = stored_config(plan.directory) if plan.resume else None
    is_unchanged = stored is not None and (stored.exchange, stored.model) == (plan.run.exchange, plan.run.model)
    return is_unchanged and any(plan.directory.checkpoints.glob("worker-*/step-*"))


def _print_changed_settings(plan: YamlPlan) -> None:
    if plan.resume and not plan.is_finished() and (stored := stored_config(plan.directory)):
        for change in changed_settings(stored, plan.run):
            print(f"{plan.directory.path}: {change}", file=sys.stderr)


def _check_same_trainer(run: RunConfig, directory: RunDirectory) -> None:
    if directory.resolved.is_file() and (directory.read_config().get("loop") is None) != (run.loop is None):
        raise UserError(
            "--resume: got a change between `loop` and the built-in trainer, expected the same, because their"
            f" checkpoints differ; start a new run with train.init_from={directory.path}"
        )


def _monitor_criterion(run: RunConfig, data: datasets.Data, directory: RunDirectory) -> SelectionCriterion | None:
    """Return how checkpoints are scored to pick the best model, or None if `train.monitor` names no metric.

    Raises:
        UserError: the best model saved by an earlier job is corrupt.
    """
    if run.train.monitor is None:
        return None
    best_model = read_best_model(directory.best)
    lacks_digest = best_model is not None and not (
        best_model.criterion.held_out_digest or recorded_held_out_digest(directory)
    )
    skip_digest = lacks_digest and _has_same_data(run, directory)
    return selection_criterion(run, data, None if skip_digest else held_out_digest(run, data))


def _has_same_data(run: RunConfig, directory: RunDirectory) -> bool:
    """Return whether the `data` and `task` config sections and the user's files match those of the saved run."""
    stored, old_digests = stored_config(directory), recorded_digests(directory)
    if stored is None:
        return False
    ignored_keys = {"data": {"batch_size", "eval_batch_size", "loader_workers", "download"}}
    previous, current = (config.model_dump(include={"data", "task"}, exclude=ignored_keys) for config in (stored, run))
    digests = file_digests(run, directory.path)
    return previous == current and all(
        old_digests.get(name, digest).endswith(digest) for name, digest in digests.items()
    )


def _check_same_partition(run: RunConfig, directory: RunDirectory) -> None:
    """Reject a resume if an unchanged `data.partition` would now assign different samples to the workers."""
    partition = split_options(run.data).partition
    if partition is None or isinstance(partition, OwnConfig) or not any(directory.checkpoints.glob("worker-*/step-*")):
        return
    stored = stored_config(directory)
    if stored is None or stored.data.partition != run.data.partition:
        return
    old, new = (
        f"{config.run.workers} workers and seed {partition_seed(partition, config.seed)}" for config in (stored, run)
    )
    if new != old:
        raise UserError(
            f"--resume: the data was partitioned with {old}, but this job has {new}; use the original values, or"
            " change data.partition.seed to repartition the data"
        )


def _check_same_clock(run: RunConfig, directory: RunDirectory) -> None:
    """Reject a resume that would mix simulated and wall-clock time in one learning curve."""
    stored = stored_config(directory)
    if stored is not None and (stored.simulate is None) != (run.simulate is None):
        got, expected = ("wall-clock" if config.simulate is None else "simulated" for config in (run, stored))
        raise UserError(
            f"--resume: got a job that uses {got} time, expected {expected} time as in {directory.path}; keep that"
            f" run's `simulate` setting, or start a new run with train.init_from={directory.path} to keep the weights"
        )


def _final_model_bytes(run: RunConfig, model: nn.Module, flat: FlatParameters) -> int:
    """Return the bytes needed to save the final model. With LoRA, the frozen pretrained weights are not saved."""
    only_adapter = isinstance(run.model, PretrainedConfig) and has_adapter(model)
    return sum(weight.nbytes for weight in model.parameters() if weight in flat or not only_adapter)


def _required_shared_memory(
    run: RunConfig,
    exchange: MethodConfig,
    flat: FlatParameters,
    servers: int,
    new_workers: int,
    local_workers: int,
    accelerators: bool,
    job: ShmDirectory | None,
) -> int:
    """Return the shared memory in bytes for starting `new_workers` of this host's `local_workers` workers."""
    if accelerators and local_workers != run.run.workers:
        exchange = exchange.for_gpu_hosts(flat.dimension)
    buffer_location = exchange.message_memory()
    # Message buffers try GPU memory first and fall back to /dev/shm. Under single-node torchrun, do not require room
    # for that fallback, because containers often have a tiny /dev/shm.
    tries_gpu_only = buffer_location == "auto" and job is not None and local_workers == run.run.workers
    on_gpu = accelerators and (buffer_location == "device" or tries_gpu_only)
    slots = 0 if on_gpu else exchange.message_slots(flat.dimension)
    blocks = exchange.blocks_of(flat.dimension)
    return shared_memory(new_workers, run.run.capacity, flat.vector.nbytes, slots, servers, blocks, exchange.publishes)


def _check_host_and_gpu_memory(
    run: RunConfig, components: Components, local_workers: int, gpus: int, exact: bool
) -> None:
    exchange, flat, model = components.exchange, components.flat, components.model
    memory = memory_per_worker(run, exchange, flat, model.parameters(), model, exact)
    memory["process"] = process_memory(run, gpus > 0)
    if isinstance(run.data, CustomData):
        memory["custom data"] = run.train.processes * components.data_bytes
    if local_workers != run.run.workers:
        host_options = exchange.for_gpu_hosts(flat.dimension) if gpus else exchange
        num_buffers = host_options.receive_buffers(flat.dimension, run.run.workers)
        memory["messages of other hosts"] = num_buffers * flat.vector.nbytes // exchange.blocks_of(flat.dimension)
    if gpus:
        gpu_copy_bytes = round(exchange.copies_on_device(flat.dimension) * flat.vector.nbytes)
        gpu_copy_bytes += memory.get("simulation", 0)
        workers_on_gpus = 1 if may_use_virtual_local_rank() else local_workers
        check_gpu_memory(
            memory | {"weights": memory["weights"] + gpu_copy_bytes},
            workers_on_gpus,
            run.train.shard,
            gpus,
            run.train.replicate,
        )
    # Clamp at 0: workers added to a running job can make the local count exceed the initial world size.
    remote_workers = (
        max(0, run.run.workers - local_workers) if exchange.evaluates_other_hosts and run.run.eval_every else 0
    )
    check_memory(
        add_replica_memory(memory, run.train.replicate),
        local_workers,
        gpus > 0,
        remote_workers,
        LAUNCHER_BYTES + components.data_bytes,
    )


def check_parallelism(run: RunConfig, method: type[Exchange], exchange: MethodConfig) -> None:
    """Raise a `UserError` for unsupported combinations with `train.shard`, `train.replicate` or `train.compile`."""
    num_shards = run.train.shard
    if num_shards > 1 and not method.traits.shards:
        raise UserError(
            f"got train.shard {num_shards} with exchange.method {run.exchange.method}, expected"
            f" {METHODS.listed(lambda traits: traits.shards)}: other methods do not support sharded models"
        )
    if run.train.processes > 1 and exchange.local_patterns():
        raise UserError(
            f"exchange.local needs one process per worker, but got train.{run.train.processes_key}"
            f" {run.train.processes}; set it to 1"
        )
    if num_shards > 1 and isinstance(exchange, GoSGDConfig):
        exchange.check_sharding()
    if num_shards > 1 and isinstance(exchange, FullySyncConfig):
        exchange.check_unsharded()
    if num_shards > 1 and run.regularizers:
        raise UserError(
            f"got train.shard {num_shards} with regularizers, which need the activations of a whole batch; remove the"
            " regularizers, or set train.shard to 1"
        )
    if num_shards > 1 and run.train.channels_last:
        raise UserError(
            f"got train.shard {num_shards} with train.channels_last, which FSDP2 does not support; remove one of them"
        )
    if num_shards > 1 and exchange.trace != "off":
        raise UserError(f"exchange.trace cannot record a sharded model (shard {num_shards}); set exchange.trace to off")
    if run.train.replicate > 1 and not method.traits.supports_replication():
        raise UserError(
            f"got train.replicate {run.train.replicate} with exchange.method {run.exchange.method}, which needs one"
            " process per worker; choose another method"
        )
    if method.traits.divides_batches and run.train.compile == "reduce-overhead":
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
