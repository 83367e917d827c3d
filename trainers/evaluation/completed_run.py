"""Loads a completed run's configuration, data, final model and intermediate checkpoints."""

import copy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.configs import Custom, load
from gosgd.configs.user_components import import_object
from gosgd.trainers import models, tasks
from gosgd.trainers.checkpoints.file_format import read
from gosgd.trainers.checkpoints.final_model import WEIGHTS_FILE, load_model, weights_file
from gosgd.trainers.checkpoints.model_inputs import ModelInputs
from gosgd.trainers.checkpoints.model_state import load_unexchanged_state
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.models.pretrained import PretrainedConfig, image_model_from_config
from gosgd.trainers.run_data import load_run_data, stored_encoding
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.rng_state import seed_cpu
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import NewerFormatError
from gosgd.utils.stored_selection import selection_of_run


@dataclass
class CompletedRun:
    """A completed run with its final model, which is the average of the workers' weights after `steps` steps."""

    run: RunConfig
    data: Data
    task: Task
    model: nn.Module
    steps: int


def load_config(directory: RunDirectory, needs_model: bool = True) -> RunConfig:
    """Load the configuration of a run.

    Raises:
        UserError: the folder is not a run directory, or has a newer format version.
    """
    directory.check_version()
    if not directory.resolved.is_file():
        raise UserError(f"got {directory.path} without {directory.resolved.name}, expected a run directory")
    run = load(directory.resolved, [], RunConfig).config
    if needs_model:
        run.require_built_in_trainer()
    return regularizer_setup.with_legacy_defaults(run)


def final_weights_path(directory: RunDirectory) -> Path:
    if not (file := weights_file(directory.final)).is_file():
        raise UserError(f"got {directory.path}, which contains no final/{WEIGHTS_FILE}; expected a finished run")
    return file


def best_weights_path(directory: RunDirectory) -> Path:
    """Return the path of the run's best-scoring weights, or raise `UserError` if none were saved."""
    if not (file := weights_file(directory.best)).is_file():
        raise UserError(
            f"got {directory.path}, which contains no best/{WEIGHTS_FILE}; expected a run with train.monitor, which"
            " saves the best model during training"
        )
    return file


def rebuild_model(config: Any, inputs: ModelInputs, folder: Path, seed: int) -> nn.Module:
    """Build a model on the CPU without loading the dataset, and load its weights from `folder`.

    Args:
        seed: the run's seed, which reproduces any random constants that a custom model does not save.
    """
    if isinstance(config, PretrainedConfig) and len(inputs.shape) == 3 and weights_file(folder).name == WEIGHTS_FILE:
        seed_cpu(seed)
        model = image_model_from_config(config, folder)
    else:
        model = build_seeded_model(config, inputs, seed)
    load_model(model, folder)
    return model


def build_seeded_model(config: Any, inputs: ModelInputs, seed: int) -> nn.Module:
    if isinstance(config, Custom):
        seed_cpu(0)
        import_object(config.path)
    seed_cpu(seed)
    return models.build(config, inputs.shape, inputs.classes)


def load_completed_run(directory: RunDirectory, device: torch.device | None = None) -> CompletedRun:
    """Load a run's data and final model. The model is placed on `device`, by default the CPU.

    Raises:
        UserError: the folder is not a run directory, the run is incomplete, or its data or model cannot be built.
    """
    run = load_config(directory)
    steps = directory.stored_summary().get("steps", 0)
    final_weights_path(directory)
    data = load_run_data(run, stored_encoding(directory))
    train_config = run.train.model_copy(update={"init_from": None})  # skip the warm start: its file may be gone
    model = build_initial_model(run.model_copy(update={"train": train_config}), data, device or torch.device("cpu"))
    load_model(model, directory.final)
    return CompletedRun(run, data, tasks.build(run.task, data), model, steps)


def load_weight_history(completed: CompletedRun, directory: RunDirectory) -> list[tuple[int, dict[str, Tensor]]]:
    """Return the initial weights and one worker's checkpoints as (global step, state dict) pairs, sorted by step.

    Checkpoints that are damaged or belong to another model are skipped.

    Raises:
        NewerFormatError: a later release wrote a checkpoint.
    """
    run = completed.run
    model = build_initial_model(run, completed.data, torch.device("cpu"))
    state_by_step = {0: copy.deepcopy(model.state_dict())}  # a state dict may hold non-tensor values, hence deepcopy
    with selection_of_run(directory.first_version()):
        regularizers = regularizer_setup.build(run, model, completed.data)
    flat = regularizer_setup.flatten_exchanged_weights(run, model, regularizers)
    worker_folders = sorted(directory.checkpoints.glob("worker-*"), key=lambda path: path.name)
    for path in sorted(worker_folders[0].glob("step-*.safetensors")) if worker_folders else []:
        try:
            metadata, state = read(path)
        except NewerFormatError:
            raise
        except ValueError:
            continue
        step = state["exchange"].get("job_step", metadata.step)
        if flat.has_fingerprint(metadata.fingerprint) and 0 < step < completed.steps:
            flat.vector.copy_(state["vector"])
            if flat.local_ids():
                load_unexchanged_state(model, state["model"])
            state_by_step[step] = copy.deepcopy(model.state_dict())
    return sorted(state_by_step.items(), key=lambda item: item[0])
