"""Builds the model, the optimizer and the batches that the sections of a YAML file name."""

from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from gosgd.configs import load
from gosgd.configs.component_registry import Custom
from gosgd.configs.user_components import import_object
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.regularizers import Regularizer
from gosgd.regularizers.layer_selection import eval_mode
from gosgd.regularizers.row_space import FactoredLinear
from gosgd.trainers import models, tasks
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus
from gosgd.trainers.checkpoints.vector_layout import describe_layout
from gosgd.trainers.checkpoints.warm_start import WarmStart
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.trainers.data.base import Batches, Data, split_options
from gosgd.trainers.data.batch import Batch, map_tensors
from gosgd.trainers.data.normalization import input_dtype
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.data.shards import shard_batches
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.task_batches import TaskBatches, channels_last
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.optim import optimizers
from gosgd.trainers.optim.parameter_patterns import freeze, freeze_batch_norm
from gosgd.trainers.run_data import load_run_data, stored_encoding
from gosgd.trainers.tasks import Task
from gosgd.trainers.tasks.base import check_model
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.trainers.torch_settings.rng_state import (
    preserve_rng_state,
    seed_all,
)
from gosgd.trainers.worker.evaluator import Evaluator
from gosgd.utils.compile_with_fallback import check_compiler_cache
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import rename_for
from gosgd.utils.stored_selection import selection_of_run


class Components(NamedTuple):
    """What the built-in trainer trains. Outside a job, it has no `evaluator`."""

    model: nn.Module
    regularizers: list[Regularizer]
    task: Task
    batches: TaskBatches
    evaluator: Evaluator | None


def build_optimizer(run: RunConfig, model: nn.Module, regularizers: Sequence[Regularizer]) -> Optimizer:
    parameters: list[Any] = list(model.parameters())
    if learned := [parameter for regularizer in regularizers for parameter in regularizer.parameters()]:
        parameters = [{"params": parameters}, {"params": learned, "weight_decay": 0.0}]
    return optimizers.build(run.optimizer, parameters, model)


def build_initial_model(run: RunConfig, data: Data, device: torch.device) -> nn.Module:
    """Build the model of a run with the initial weights that all workers share.

    Raises:
        UserError: the model cannot be built, does not accept the data, or does not fit the task.
    """
    if isinstance(run.model, Custom):
        seed_all(0)  # importing user code may use or reseed the RNG, so import it before setting the run's seed
        import_object(run.model.path)
    seed_all(run.seed)
    model = build_model(run, data).to(device)
    # Run a trial forward pass. Skip it if the model is on the CPU awaiting FSDP2 sharding, where it could take minutes.
    if needs_forward_check(run) and (device.type == data.device.type or any(map(is_lazy, model.parameters()))):
        example = map_tensors(lambda tensor: tensor.to(device), data.example())
        with Precision(run.train.precision, device).forward():  # autocast, as some kernels reject float32
            check_forward_pass(run, tasks.build(run.task, data), model, example, data)
    if run.train.init_from is not None:  # load after the forward check, which materializes lazy layers
        WarmStart(run, model, rebuild_from_checkpoints).load()
    return to_channels_last(model) if run.train.channels_last else model


@preserve_rng_state()
def rebuild_from_checkpoints(consensus: CheckpointConsensus, worker: int | None = None) -> nn.Module:
    """Build a run's initial model for its frozen weights and its layout, and load the consensus into it."""
    directory = consensus.directory
    run = regularizer_setup.with_legacy_defaults(load(directory.resolved, [], RunConfig).config)
    data = load_run_data(run, stored_encoding(directory))
    for init_from in dict.fromkeys([None, run.train.init_from]):  # only frozen weights need it, and it may be gone
        train = run.train.model_copy(update={"init_from": init_from})
        model = build_initial_model(run.model_copy(update={"train": train}), data, torch.device("cpu"))
        with selection_of_run(directory.first_version()):
            regularizers = regularizer_setup.build(run, model, data)
        flat = regularizer_setup.flatten_exchanged_weights(run, model, regularizers)
        for regularizer in regularizers:
            regularizer.remove()
        if flat.has_fingerprint(consensus.checkpoints[0][0].fingerprint):  # it covers the values of frozen weights
            state = consensus.state_dict(model, worker, describe_layout(model, flat))
            model.load_state_dict(rename_for(model.state_dict(), state), strict=False)
            return model
    raise UserError(
        f"{directory.checkpoints}: got checkpoints of another model, expected the one in {directory.resolved.name};"
        " restore the code and the initial weights with which it was trained"
    )


def build_model(run: RunConfig, data: Data) -> nn.Module:
    """Build the model of a run with initial weights from torch's global generator, and give `data` its dtype.

    Raises:
        UserError: the model cannot be built, or does not support the data.
    """
    is_language_model = data.task == "language_model"
    is_image_model = isinstance(run.model, PretrainedConfig) and len(data.shape) == 3
    if not isinstance(run.model, Custom) and not is_image_model and is_language_model != run.model.reads_tokens:
        expected_data = "text or tokens" if run.model.reads_tokens else "samples with one class each"
        raise UserError(
            f"model {run.model.name!r} needs {expected_data}, got data {run.data.name!r} for {data.task}; change the"
            " model or the data"
        )
    model = models.build(run.model, data.shape, data.classes)
    data.input_dtype = input_dtype(model)
    vocab_size = getattr(getattr(model, "config", None), "vocab_size", None)  # set by transformers models
    if is_language_model and isinstance(vocab_size, int) and vocab_size < data.classes:
        raise UserError(
            f"got a model with a vocabulary of {vocab_size:,} tokens, expected at least {data.classes:,} for this data;"
            " set model.vocab_size"
        )
    if run.train.shard > 1 and any(isinstance(module, FactoredLinear) for module in model.modules()):
        raise UserError(
            f"got a factored classifier with train.shard={run.train.shard}, expected a linear one, because sharded"
            " factors cannot be orthogonalized; set model.classifier=linear, or use train.replicate"
        )
    freeze(model, run.train.freeze)
    # transformers returns models in eval mode. Call `train()` only then, to keep layers that the user set to eval mode.
    if not model.training:
        model.train()
    if run.train.freeze_batch_norm:
        freeze_batch_norm(model, run.train.freeze)
    return model


def needs_forward_check(run: RunConfig) -> bool:
    """Return whether a trial forward pass is needed to verify that the model, task and data are compatible."""
    monitors_task_metric = run.train.monitor is not None and run.train.monitor.metric != "loss"
    return (
        isinstance(run.model, Custom) or run.task is not None or run.has_pretrained_image_model or monitors_task_metric
    )


def check_forward_pass(run: RunConfig, task: Task, model: nn.Module, example: Batch, data: Data) -> None:
    """Run one batch, and raise `UserError` if the model or loss rejects it, or the early-stopping metric is missing."""
    check_model(task, model, example, data)
    if run.train.monitor is not None and (names := reported_metrics(task, model, example)):
        run.train.monitor.check_metric(names)


def reported_metrics(task: Task, model: nn.Module, example: Batch) -> list[str] | None:
    """Return the names of the task's metrics, or None if they are unknown. The model may be on the meta device."""
    try:
        with eval_mode(model):
            outputs = task.forward(model, example)
            sums = {**task.metrics(outputs, example), "loss": task.test_loss(outputs, example)}
        means = {name: torch.as_tensor(total / task.count(example)) for name, total in sums.items()}
        return list(task.figures({name: 1.0 if mean.is_meta else float(mean) for name, mean in means.items()}))
    except Exception:  # a custom metric may fail on this tiny batch; the first evaluation checks it again
        return None


def to_channels_last(model: nn.Module) -> nn.Module:
    with torch.no_grad():
        for tensor in [*model.parameters(), *model.buffers()]:
            tensor.data = channels_last(tensor)
    return model


def maybe_compile(model: Callable[..., Any], compile_mode: bool | Literal["reduce-overhead"]) -> Any:
    if not compile_mode:
        return model
    check_compiler_cache()
    return torch.compile(model, mode=compile_mode if isinstance(compile_mode, str) else None)


def training_batches(run: RunConfig, data: Data, worker_id: WorkerId, workers: int) -> Batches:
    """Return a worker's training batches. With `balanced_sync`, all workers get the same global batches."""
    method_options = get_method_options(run)
    partition = split_options(run.data).partition
    if isinstance(method_options, BalancedSyncConfig):
        if partition is not None:
            raise UserError(
                "data.partition cannot be used with exchange.method balanced_sync, in which any worker may compute any"
                " sample; choose a method that keeps the shards apart, such as fully_sync"
            )
        batch_size = method_options.batch_size or workers * data.batch_size * run.train.grad_accum_steps
        return data.with_batch_size(batch_size).batches(
            rank=0, world_size=1, seed=run.seed, sampling=run.train.sampling
        )
    rank, generation = worker_id
    if partition is not None:
        return shard_batches(data, partition, SamplerSpec(rank, workers, run.seed, generation))
    return data.batches(
        rank=rank,
        world_size=workers,
        seed=run.seed,
        incarnation=generation,
        sampling=run.train.sampling,
        batches_per_step=run.train.grad_accum_steps,
    )
