"""Loads a run's dataset with the encoding (classes and preprocessing) stored in the run directory."""

import contextlib

import torch

from gosgd.configs.component_registry import Custom
from gosgd.gossip.runtime.job import Job
from gosgd.trainers import data as datasets
from gosgd.trainers.checkpoints.model_inputs import ENCODING_FILE
from gosgd.trainers.checkpoints.model_inputs import stored_encoding as stored_encoding
from gosgd.trainers.checkpoints.warm_start import load_source_encoding
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import CustomData, Data, split_options
from gosgd.trainers.data.files.numbers import parse_number
from gosgd.trainers.data.images.image_folder import ImageFolderConfig
from gosgd.trainers.data.preprocessing import Encoding, TargetScale
from gosgd.trainers.data.sampling.loader_process import default_loader_workers
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.shared_dataset import map_shared_dataset
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.data.tables.classes import FractionalTargetError
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.tasks import TASKS, Regression
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import usable_processors

_SUSPICIOUS_CLASS_COUNT = 20
"""Warn that numeric labels may be regression targets if there are at least this many and they are not 0, 1, 2, ..."""


def load_run_data(
    run: RunConfig,
    encoding: Encoding | None = None,
    *,
    device: torch.device | str = "cpu",
    processes: int | None = None,
) -> Data:
    """Load a run's dataset. The task decides whether numeric targets are class labels or continuous values.

    Args:
        encoding: stored classes and preprocessing to reuse. By default they are fitted on the training samples, or
            taken from `train.init_from`; see `train.keep_encoding`.
        processes: number of training processes that share this host's CPUs; by default, all processes in the job.

    Raises:
        UserError: the data cannot be read, or does not fit the task or the encoding.
    """
    run.require_built_in_trainer()
    config = run.data
    if encoding is None and run.train.keep_encoding is True:
        encoding = load_source_encoding(run)
    elif encoding is None and run.train.keep_encoding and run.train.init_from and isinstance(config, TableConfig):
        return _load_table_for_warm_start(run, device)
    task_class = _import_task(run)
    target_type = config.target_type if isinstance(config, TableConfig) else None
    is_regression = (
        target_type == "numbers"
        if task_class is None
        else isinstance(task_class, type) and issubclass(task_class, Regression)
    )
    has_explicit_target_type = target_type is not None or is_regression or getattr(task_class, "has_classes", False)
    may_be_continuous = (
        isinstance(config, TableConfig) and isinstance(run.task, Custom) and not has_explicit_target_type
    )

    def build_data(is_continuous: bool) -> Data:
        data_config = config.model_copy(update={"target_type": "numbers"}) if is_continuous else config
        return datasets.build(
            data_config, device=device, workers=run.run.workers, encoding=encoding, regression=is_regression
        )

    try:
        data = build_data(may_be_continuous and encoding is not None and encoding.task == "regression")
    except FractionalTargetError:
        if not may_be_continuous:
            raise
        data = build_data(is_continuous=True)
    target_scale = data.preprocessing.target_scale
    if encoding is None and target_scale is not None and isinstance(split_options(config).partition, OwnConfig):
        _set_target_scale(data, target_scale.model_copy(update={"of_one_shard": True}))
    if not has_explicit_target_type and not isinstance(config, CustomData):
        _warn_of_renumbered_targets(run, data)
    if isinstance(config, ImageFolderConfig) and config.loader_workers is None and data.loader_workers:
        processes = processes or run.run.workers * run.train.processes
        data.loader_workers = default_loader_workers(usable_processors() // processes)
    return data


def _load_table_for_warm_start(run: RunConfig, device: torch.device | str) -> Data:
    """Encode a table as the weights in `train.init_from` expect it: its features and classes, or else its features."""
    run = run.model_copy(update={"train": run.train.model_copy(update={"keep_encoding": False})})
    try:
        source = load_source_encoding(run).model_copy(update={"samples": None})  # other samples are to be expected
    except UserError:
        return load_run_data(run, device=device)
    with contextlib.suppress(UserError):
        return load_run_data(run, source, device=device)
    refitted = load_run_data(run, device=device)
    preprocessing = source.preprocessing.model_copy(update={"target_scale": refitted.preprocessing.target_scale})
    with contextlib.suppress(UserError):
        encoding = refitted.encoding().model_copy(update={"preprocessing": preprocessing})
        return load_run_data(run, encoding, device=device)
    return refitted


def _import_task(run: RunConfig) -> object:
    if isinstance(run.task, Custom):
        seed_all(0)  # seed first, because the user's module may split the data randomly on import
    return None if run.task is None else TASKS.get(run.task.name)


def load_worker_data(run: RunConfig, directory: RunDirectory, job: Job, device: torch.device) -> Data:
    """Memory-map the launcher's copy of the dataset if there is one, or load it with the run's saved preprocessing."""
    if job.supervised and (shared_data := map_shared_dataset()) is not None:
        _import_task(run)
        return shared_data.to(device)
    processes = len(job.local_ranks) * run.train.processes
    return load_run_data(run, stored_encoding(directory), device=device, processes=processes)


def store_pooled_target_scale(data: Data, directory: RunDirectory, scale: TargetScale) -> None:
    """Set the regression targets' mean and std to the values pooled over all workers, and save them with the run."""
    _set_target_scale(data, scale)
    store_encoding(directory, data.encoding().to_json())


def _set_target_scale(data: Data, target_scale: TargetScale) -> None:
    data.preprocessing = data.preprocessing.model_copy(update={"target_scale": target_scale})


def _warn_of_renumbered_targets(run: RunConfig, data: Data) -> None:
    """Warn if numeric targets were mapped to class indices although the user did not declare them as classes."""
    table = data.preprocessing.table
    target_values = [parse_number(name, None if table is None else table.decimal) for name in data.class_names]
    if None in target_values or target_values == list(range(len(target_values))):
        return
    remapping = f"the class indices 0 to {data.classes - 1} in place of the targets {name_list(data.class_names)}"
    if isinstance(run.task, Custom):
        advice = "set has_classes = True in the task if they are classes"
        if table is not None:
            advice = "set data.target_type=numbers for their values, or data.target_type=classes to confirm"
        data.renumbering = f"task {run.task.path!r} gets {remapping}; {advice}"
        data.warnings = [*data.warnings, data.renumbering]
    elif table is not None and data.classes >= _SUSPICIOUS_CLASS_COUNT:
        advice = "set task.name=regression if they are continuous values, or task.name=classification to confirm"
        data.warnings = [*data.warnings, f"the model learns {remapping}; {advice}"]


def store_encoding(directory: RunDirectory, encoding: str) -> None:
    """Save the dataset's classes and preprocessing, given as JSON, in the run directory."""
    write_atomically(directory.path / ENCODING_FILE, lambda temp_path: temp_path.write_text(encoding + "\n"))
