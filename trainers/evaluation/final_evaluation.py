"""Evaluates the final model of a run again, on its own held-out data or on other data."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch

from gosgd.configs import load
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import CustomData, Data, split_options
from gosgd.trainers.data.batch import Batch, get_targets, to_device
from gosgd.trainers.data.normalization import input_dtype
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix, confusion_matrix
from gosgd.trainers.evaluation.evaluation_data import evaluation_data
from gosgd.trainers.evaluation.held_out_metrics import mean_metrics, metric_sums
from gosgd.trainers.evaluation.held_out_sets import fingerprint, load_held_out_set
from gosgd.trainers.evaluation.trained_model import TrainedModel, move_to_gpu
from gosgd.trainers.run_data import load_run_data
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.trainers.torch_settings.rng_state import preserve_rng_state
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError, one_line

_PREPROCESSING_OPTIONS = (
    "normalize",
    "augment",
    "size",
    "grayscale",
    "tokenizer",
    "vocab_size",
    "target",
    "target_type",
    "ignore",
    "categorical",
)
"""Data options that cannot be overridden, because the resulting preprocessing is stored with the model."""
_TRAIN_PATH_OPTIONS = ("path", "root")
_TEST_PATH_OPTIONS = ("test_path", "test_root")
_SPLIT_OPTIONS = ("test_fraction", "validation_fraction", "split_seed")
_OTHER_KEYS = ("train.precision", "run.device", "run.allow")


@dataclass
class EvaluationResult:
    """Result of evaluating a trained model. For language models, `samples` counts sequences."""

    metrics: dict[str, float]
    samples: int
    data_summary: str | None
    warnings: list[str]
    confusion: ConfusionMatrix | None


@preserve_rng_state()
def evaluate_final_model(trained: TrainedModel, overrides: Sequence[str]) -> EvaluationResult:
    """Apply `KEY=VALUE` overrides to the run config, and evaluate the model on the resulting held-out data.

    Raises:
        UserError: an override would have no effect, or the data cannot be read or does not fit the model.
    """
    run = _with_overrides(trained, overrides)
    data = evaluation_data(run.data, trained)
    _check_split(run, trained)
    task = tasks.build(run.task, data)
    model = trained.load()
    data.input_dtype = input_dtype(model)
    device = move_to_gpu(model) if run.run.device != "cpu" else torch.device("cpu")
    datasets, omission_warnings = _held_out_sets(run, trained, data)
    batch_sizes = []

    def batches() -> Iterator[Batch]:
        for batch in chain.from_iterable(dataset.test_batches() for dataset in datasets):
            batch_sizes.append(len(get_targets(batch)))
            yield to_device(batch, device)

    sums = [metric_sums(task, model, batches(), Precision(run.train.precision, device))]
    metrics = mean_metrics(task, sums)
    confusion = confusion_matrix(sums, trained.inputs.class_names_or_indices(), metrics)
    warnings = [
        *trained.warnings(),
        *data.warnings,
        *omission_warnings,
        *_data_override_warnings(run.data, trained.run.data),
    ]
    stored_loss = trained.stored_metrics().get("loss")
    if (
        not overrides
        and stored_loss is not None
        and not math.isclose(metrics["loss"], stored_loss, rel_tol=0.01, abs_tol=1e-4)
    ):
        warnings.append("the loss differs from that of the summary; the data or the code may have changed since")
    data_summary = f"the held-out sets of {len(datasets)} workers, pooled" if len(datasets) > 1 else datasets[0].summary
    return EvaluationResult(metrics, sum(batch_sizes), data_summary, warnings, confusion)


def _held_out_sets(run: RunConfig, trained: TrainedModel, data: Data) -> tuple[list[Data], list[str]]:
    """Return the per-worker held-out sets, or the single shared set, and warnings about omitted sets."""
    if not isinstance(split_options(run.data).partition, OwnConfig):
        return [data], []
    summary = trained.directory.summary_of_last_job()
    has_same_data = run.data == trained.run.data
    if has_same_data and "held_out" in summary and "pooled_sets" not in summary:  # all workers had the same set
        return [data], []
    world_size = summary.get("workers", run.run.workers)
    if trained.worker is not None:
        return [load_held_out_set(run, data, trained.worker, world_size)], []
    datasets, warnings = [], []
    for rank in range(world_size):
        try:
            datasets.append(load_held_out_set(run, data, rank, world_size))
        except (UserError, OSError) as error:
            warnings.append(f"the metrics omit the held-out set of worker {rank}: {one_line(str(error))}")
            Checks(run.run.allow).fail("omitted_held_out_data", f"{warnings[-1]}; make it readable on this host")
    reference_fingerprint = fingerprint(data)
    if any(fingerprint(dataset) != reference_fingerprint for dataset in datasets):
        return datasets, warnings
    if has_same_data and "pooled_sets" in summary and not warnings:
        warnings.append(f"the workers had different held-out sets, but {run.data.path} returns one for every RANK here")
    return [data], warnings


def _with_overrides(trained_model: TrainedModel, overrides: Sequence[str]) -> RunConfig:
    run = load(trained_model.directory.resolved, overrides, RunConfig).config
    override_keys = [override.partition("=")[0].strip() for override in overrides]
    for key in override_keys:
        if key.partition(".")[0] not in ("data", "task") and key not in _OTHER_KEYS:
            raise UserError(
                f"got {key}, expected a key that evaluation can override: data.*, task.*, {', '.join(_OTHER_KEYS)}"
            )
    if isinstance(run.data, CustomData):
        return run
    if option := _first_changed_option(run.data, trained_model.run.data, _PREPROCESSING_OPTIONS):
        raise UserError(
            f"data.{option} cannot change, because the model needs the same input format as in training; remove the"
            " override that changes it"
        )
    # A new test path implies evaluating the test split, without the run's label file. Explicit overrides still win.
    implied_overrides = (
        ["data.held_out=test"] if any(f"data.{name}" in override_keys for name in _TEST_PATH_OPTIONS) else []
    )
    if "data.test_root" in override_keys:
        implied_overrides.append("data.test_labels=null")
    implied_overrides = [override for override in implied_overrides if override.partition("=")[0] not in override_keys]
    return load(trained_model.directory.resolved, [*overrides, *implied_overrides], RunConfig).config


def _first_changed_option(data: Any, training_config: Any, options: Sequence[str]) -> str | None:
    """Return the first of `options` that is explicitly set to a different value than in training."""
    explicit_options = [name for name in options if name in data.model_fields_set and hasattr(training_config, name)]
    return next((name for name in explicit_options if getattr(data, name) != getattr(training_config, name)), None)


def _check_split(run: RunConfig, trained: TrainedModel) -> None:
    """Stop if the overrides take held-out samples from the run's training set, and not from a separate split."""
    stored = trained.run.data
    option = _first_changed_option(run.data, stored, _SPLIT_OPTIONS)
    if run.data.held_out == "validation" and stored.held_out != "validation":
        option = "held_out"
    if option is None or _first_changed_option(run.data, stored, _TRAIN_PATH_OPTIONS):
        return
    as_trained = {name: getattr(stored, name) for name in ("held_out", *_SPLIT_OPTIONS) if hasattr(stored, name)}
    before = _training_set_size(run.model_copy(update={"data": run.data.model_copy(update=as_trained)}))
    if option == "split_seed" or _training_set_size(run) < before:
        Checks(run.run.allow).fail(
            "evaluation_on_training_data",
            f"data.{option}: got {getattr(run.data, option)}, expected {getattr(stored, option) or 'test'} as in"
            " training, because the model was trained on some of these samples; remove the override",
        )


def _training_set_size(run: RunConfig) -> int:
    whole = {"train_samples": None} if hasattr(run.data, "train_samples") else {}
    return load_run_data(run.model_copy(update={"data": run.data.model_copy(update=whole)})).train_size() or 0


def _data_override_warnings(data: Any, training_config: Any) -> Iterator[str]:
    for train_option, test_option in zip(_TRAIN_PATH_OPTIONS, _TEST_PATH_OPTIONS, strict=True):
        if (
            hasattr(data, test_option)
            and _first_changed_option(data, training_config, [train_option])
            and not _first_changed_option(data, training_config, [test_option])
        ):
            yield (
                f"data.{train_option} names the training data, and only the held-out samples were evaluated; for all of"
                f" {getattr(data, train_option)}, set data.{test_option} instead"
            )
