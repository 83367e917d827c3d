"""Loads custom data from `package.module:name`, which is a Dataset, a DataLoader or a callable that returns them."""

import os
import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from gosgd.configs.user_components import import_object
from gosgd.trainers.data.base import DATA, CustomData, Data, DataConfig, split_options
from gosgd.trainers.data.batch import default_task, get_targets, has_token_ids
from gosgd.trainers.data.custom.class_matching import class_names, label_mapping
from gosgd.trainers.data.custom.custom_dataloader import LoaderData, has_standard_sampler
from gosgd.trainers.data.files import split_names
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.sampling.samples import DatasetSource, RawData, check_classes, map_labels
from gosgd.trainers.data.sampling.stratified_split import split_off
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.utils.errors import UserError

# Datasets up to this size may be scanned in full to collect their labels.
_MAX_SAMPLES_SCANNED = 10_000


def build_worker_shard(
    config: CustomData, rank: int, workers: int, encoding: Encoding | None = None, regression: bool = False
) -> Data:
    """Call the user's data function with the RANK and WORLD_SIZE of a worker, to load that worker's data shard."""
    rank_env = {"RANK": str(rank), "WORLD_SIZE": str(workers)}
    saved_env = {name: os.environ[name] for name in rank_env if name in os.environ}
    os.environ.update(rank_env)
    try:
        return build_custom(config, encoding, regression)
    finally:
        for name in rank_env:
            del os.environ[name]
        os.environ.update(saved_env)


def reload_worker_shard(config: CustomData, rank: int, workers: int, encoding: Encoding | None = None) -> Data:
    """Load the data shard of worker `rank`, re-importing the user's module in case it reads $RANK at import time."""
    module_name = config.path.partition(":")[0]
    can_reimport = getattr(sys.modules.get(module_name), "__spec__", None) is not None
    saved_modules = {module_name: sys.modules.pop(module_name)} if can_reimport else {}
    regression = encoding is not None and encoding.preprocessing.target_scale is not None
    try:
        return build_worker_shard(config, rank, workers, encoding, regression)
    finally:
        sys.modules.update(saved_modules)


def build_custom(config: CustomData, encoding: Encoding | None = None, regression: bool = False) -> Data:
    """Import and load the user's dataset. Options that gosgd does not define are passed to the user's callable.

    gosgd shuffles map-style Datasets itself, even inside a DataLoader. Custom samplers and IterableDatasets keep their
    own order. uint8 inputs are divided by 255, and floating-point inputs are cast to float32, or to float64 for a
    float64 model.

    Raises:
        UserError: the import fails, an option is invalid, or the result is not a supported data set.
    """
    seed_all(0)  # random splits must be identical across workers, restarts and later analysis runs
    path, user_data = config.path, import_object(config.path)
    seed_all(0)  # the import may draw random numbers, but not in a process that had already imported the module
    if callable(user_data) and not isinstance(user_data, Dataset | DataLoader):
        # Omit options that are None, so that the defaults of the user's function apply.
        trainer_options = {name: getattr(config, name) for name in CustomData.model_fields}
        user_data = DATA.create(config, **{name: value for name, value in trainer_options.items() if value is not None})
    elif config.options():
        raise UserError(
            f"{path} is not a function, so it takes no options; got {', '.join(sorted(config.options()))}; remove"
            " these keys from the data section"
        )
    needs_validation = split_options(config).held_out == "validation"
    if isinstance(user_data, Data):
        if needs_validation:
            raise _no_validation_split_error(path, "it does its own batching")
        return user_data
    if encoding is not None and (encoding.preprocessing.table or encoding.preprocessing.images):
        raise UserError(
            f"data.name: got the custom data {path}, expected the built-in data set that the model was trained on"
        )
    if isinstance(user_data, Mapping) and "train" in user_data:  # such as a Hugging Face `DatasetDict`
        validation_key = next((name for name in split_names.VALIDATION if name in user_data), None)
        if needs_validation and validation_key is not None:
            user_data = user_data["train"], user_data[validation_key]
            needs_validation = False
        elif "test" in user_data:
            user_data = user_data["train"], user_data["test"]
        else:
            raise UserError(f"{path}: got the splits {name_list(list(map(str, user_data)))}, expected one called test")
    train, test = user_data if isinstance(user_data, tuple | list) and len(user_data) == 2 else (user_data, None)
    for split in (train, test):
        if split is not None and not isinstance(split, Dataset | DataLoader) and not _is_map_style(split):
            raise UserError(
                f"{path}: got {type(split).__name__}, expected a Dataset, a DataLoader, or a pair (train, test) of them"
            )
    if isinstance(split_options(config).partition, OwnConfig):
        if test is None:
            raise UserError(f"{path}: got a single data set with data.partition=own, expected a pair (train, test)")
        if needs_validation:
            raise _no_validation_split_error(path, "each worker has only its own shard")
        config = config.model_copy(update={"shard": False})
    loader_batch_size = getattr(train.batch_sampler, "batch_size", None) if isinstance(train, DataLoader) else None
    if loader_batch_size is not None and config.batch_size not in (None, loader_batch_size):
        raise UserError(
            f"{path}: got data.batch_size {config.batch_size}, but its DataLoader makes batches of"
            f" {loader_batch_size}; remove one of the two settings"
        )
    test_batch_size = getattr(test.batch_sampler, "batch_size", None) if isinstance(test, DataLoader) else None
    batch_sizes = {
        "batch_size": config.batch_size or loader_batch_size or 16,
        "eval_batch_size": config.eval_batch_size or test_batch_size,
    }
    config = config.model_copy(update=batch_sizes)
    if _has_random_access(train) and (test is None or _has_random_access(test)):
        return _build_map_style_data(train, test, config, needs_validation, encoding, regression)
    if needs_validation:
        raise _no_validation_split_error(path, "it has no random access")
    return LoaderData(train, test, config, encoding, regression)


def _no_validation_split_error(path: str, reason: str) -> UserError:
    return UserError(
        f"{path}: data.held_out cannot take a validation split from this data set, because {reason}; return a"
        " dictionary with the keys train, validation and test, or give the function a parameter held_out and make the"
        " split there. train.monitor and sweeps need that split by default; to do without it, set data.held_out=test"
    )


def _is_map_style(split: Any) -> bool:
    """Return whether an object behaves like a map-style `Dataset`, as Hugging Face datasets do without subclassing."""
    return not isinstance(split, list | tuple | Mapping) and hasattr(split, "__getitem__") and hasattr(split, "__len__")


def _has_random_access(split: Any) -> bool:
    return has_standard_sampler(split) if isinstance(split, DataLoader) else not isinstance(split, IterableDataset)


def _build_map_style_data(
    train: Any, test: Any, config: CustomData, needs_validation: bool, encoding: Encoding | None, regression: bool
) -> MapStyleData:
    loader_workers = config.loader_workers
    if loader_workers is None:
        loader_workers = train.num_workers if isinstance(train, DataLoader) else 0
    path, train_source = config.path, _make_dataset_source(train, config.path, loader_workers)
    if test is None:
        order = torch.from_numpy(np.random.RandomState(0).permutation(len(train_source)))
        test_size = max(1, round(config.test_fraction * len(order)))
        if test_size == len(order):
            raise UserError(
                f"{path}: data.test_fraction {config.test_fraction} leaves no sample to train on in a data set of"
                f" {test_size}; lower the fraction, or return a pair (train, test)"
            )
        test_source, train_source = (
            train_source.subset(ids.sort().values) for ids in (order[:test_size], order[test_size:])
        )
    else:
        test_source = _make_dataset_source(test, path, loader_workers)
    # Split before the labels are read below. The split is stratified once labels are known, so it would otherwise
    # depend on whether other options cause them to be read.
    if needs_validation:
        train_remainder, validation = split_off(train_source, split_options(config).validation_size(len(train_source)))
        assert isinstance(train_remainder, DatasetSource) and isinstance(validation, DatasetSource)
        train_source, test_source = train_remainder, validation
    if regression:
        raw_data = RawData(_without_class_labels(train_source), _without_class_labels(test_source), 0)
    else:
        raw_data = _classification_data(train_source, test_source, config, encoding)
    batch_size = config.batch_size or 1
    has_token_inputs = has_token_ids(train_source[:1])
    options = DataConfig(
        batch_size=batch_size,
        eval_batch_size=config.eval_batch_size or (batch_size if has_token_inputs else 1000),
        train_samples=config.train_samples,
        normalize=False,
        loader_workers=loader_workers,
    )
    return MapStyleData(raw_data, options, None if encoding is None else encoding.preprocessing, regression)


def _without_class_labels(source: DatasetSource) -> DatasetSource:
    """Drop the cached labels, so that integer regression targets are not treated as classes."""
    return replace(source, labels=None)


def _classification_data(
    train: DatasetSource, test: DatasetSource, config: CustomData, encoding: Encoding | None
) -> RawData:
    """Determine the number of classes, and align the class indices of the training and test sets."""
    partition = split_options(config).partition
    has_classes = default_task(train[:1]) == "classification"
    needs_labels = config.classes is None or config.train_samples is not None
    scan_for_partition = partition is not None and len(train) <= _MAX_SAMPLES_SCANNED
    if has_classes and train.labels is None and (needs_labels or scan_for_partition):
        if len(train) > _MAX_SAMPLES_SCANNED:
            raise UserError(
                f"{config.path}: cannot determine the classes of {len(train)} samples without reading them all; set"
                " data.classes, and if you use data.train_samples, give the Dataset an attribute `targets` (one class"
                " per sample)"
            )
        train.labels = train.read(partial(_read_labels, train))

    # If each worker loads its own training shard, which may lack some classes, take the class list from the test set.
    reference_split = test if isinstance(partition, OwnConfig) and class_names(test.dataset) else train
    declared_names = getattr(reference_split.dataset, "classes", None)
    declared_names = [str(name) for name in declared_names] if isinstance(declared_names, list | tuple) else []
    names = class_names(reference_split.dataset)
    classes = config.classes or len(declared_names)
    if has_classes and encoding is not None:
        names = list(encoding.class_names) or names
        classes = config.classes or encoding.classes
    warnings = []
    if has_classes and names:
        train, test = _remap_labels(train, names, "the training set"), _remap_labels(test, names, "the test set")
    elif (
        has_classes
        and declared_names
        and declared_names != list(map(str, getattr(test.dataset, "classes", declared_names)))
    ):
        warnings.append("the training and test set have different classes, which cannot be matched; check their labels")
    if not classes and train.labels is not None:
        classes = int(train.labels.max()) + 1
    if not (config.classes or declared_names) and isinstance(partition, OwnConfig) and test.labels is not None:
        classes = max(classes, int(test.labels.max()) + 1)

    raw_data = RawData(replace(train, classes=classes), replace(test, classes=classes), classes, warnings=warnings)
    if has_classes and len(names or declared_names) == classes:
        raw_data.class_names = names or declared_names
    if train.mapping is not None or test.mapping is not None:
        raw_data.summary = f"{config.path}: the class lists differ, and were matched by name to {name_list(names)}"
    return raw_data


def _read_labels(source: DatasetSource) -> Tensor:
    # In a DataLoader worker, each batch is in shared memory and holds a file descriptor, so keep only copies.
    return torch.cat([get_targets(source[index : index + 1]).clone() for index in range(len(source))]).cpu()


def _remap_labels(source: DatasetSource, names: list[str], split_name: str) -> DatasetSource:
    mapping = label_mapping(source.dataset, names, split_name)
    if mapping is None:
        return source
    if source.labels is None:
        return replace(source, mapping=mapping)
    check_classes(source.labels, len(mapping), split_name)
    return replace(source, labels=map_labels(source.labels, mapping, split_name), mapping=mapping)


def _make_dataset_source(split: Any, path: str, loader_workers: int) -> DatasetSource:
    dataset = split.dataset if isinstance(split, DataLoader) else split
    if not hasattr(dataset, "__len__") or not len(dataset):
        raise UserError(f"{path}: got a {type(dataset).__name__} without samples or without __len__")
    source = DatasetSource(dataset, dataset_labels(dataset), has_loader_workers=loader_workers > 0)
    if isinstance(split, DataLoader):
        source.collate, source.worker_init_fn = split.collate_fn, split.worker_init_fn
    source[:1]  # raises an error if the samples have an invalid structure
    return source


def dataset_labels(dataset: Any) -> Tensor | None:
    """Return the class labels from `targets`, `labels` or a TensorDataset's last tensor; None if unavailable."""
    if isinstance(dataset, Subset):
        parent_labels = dataset_labels(dataset.dataset)
        return None if parent_labels is None else parent_labels[torch.as_tensor(list(dataset.indices))]
    if isinstance(dataset, TensorDataset):
        raw_labels: Any = dataset.tensors[-1]
    else:
        raw_labels = getattr(dataset, "targets", getattr(dataset, "labels", None))
    try:
        labels = torch.as_tensor(raw_labels)
    except TypeError, ValueError, RuntimeError:
        return None
    are_class_labels = not labels.is_floating_point() and labels.dim() == 1 and len(labels) == len(dataset)
    return labels.long().cpu() if are_class_labels else None
