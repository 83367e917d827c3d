"""Builds a run's regularizers, and selects which of their tensors are averaged across workers."""

import contextlib
from collections.abc import Sequence
from typing import Any

from torch import nn

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.regularizers import REGULARIZERS, Regularizer, Reve
from gosgd.regularizers.base import CustomRegularizer, default_arguments
from gosgd.regularizers.reve import PER_TOKEN_TARGETS_MESSAGE
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig, get_method_options, options
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import get_inputs
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.trainers.worker.training_state import preserve_state
from gosgd.utils.errors import UserError


def build(run: RunConfig, model: nn.Module, data: Data) -> list[Regularizer]:
    """Build the regularizers of a run and attach them to the model.

    Args:
        model: must already be on its training device.
        data: provides one batch, which determines the shapes of the regularizers' parameters.

    Raises:
        UserError: an option does not fit the model or the batch.
    """
    if not run.regularizers:
        return []
    batches = data.batches(rank=0, world_size=1, seed=run.seed)
    inputs = get_inputs(next(batches))
    batches.close()
    with Precision(run.train.precision, data.device).forward():  # autocast, as some kernels reject float32
        regularizers = [_build_regularizer(model, config, inputs) for config in run.regularizers]
    task = tasks.build(run.task, data)
    if not task.has_classes:
        for config, regularizer in zip(run.regularizers, regularizers, strict=True):
            if isinstance(regularizer, Reve) and isinstance(task, tasks.LanguageModel):
                raise UserError(f"got regularizer {config.name!r} for a language model: {PER_TOKEN_TARGETS_MESSAGE}")
            if regularizer.needs_classes:
                raise UserError(
                    f"regularizer {config.name!r} needs a class for each sample, but the task {type(task).__name__}"
                    " has no class labels; remove the regularizer, or set has_classes = True in a custom task"
                )
    return regularizers


def _build_regularizer(model: nn.Module, config: Any, inputs: Any) -> Regularizer:
    regularizer_class = REGULARIZERS.get(config.name)
    if not (isinstance(regularizer_class, type) and issubclass(regularizer_class, Regularizer)):
        raise UserError(
            f"regularizer {config.name!r} is {regularizer_class!r}, expected a subclass of regularizers.Regularizer"
        )
    if isinstance(config, CustomRegularizer):
        with default_arguments(inputs, config.at):
            return REGULARIZERS.create(config, model, example_inputs=inputs)  # type: ignore[no-any-return]
    return regularizer_class(model, example_inputs=inputs, **options(config))


def with_legacy_defaults(stored: RunConfig) -> RunConfig:
    """Fill in regularizer options that an older run's config lacks, with values that preserve the old behavior."""
    configs = []
    for config in stored.regularizers:
        defaults = {key: value for key, value in config.earlier_values.items() if key not in config.model_fields_set}
        configs.append(config.model_copy(update=defaults))
    return stored.model_copy(update={"regularizers": configs})


class ExchangedTensors(nn.Module):
    """Holds a regularizer's tensors to average across workers: its parameters and, optionally, running statistics."""

    def __init__(self, regularizer: Regularizer, averages: bool) -> None:
        super().__init__()
        for name, parameter in regularizer.named_parameters():
            self.register_parameter(name.replace(".", "/"), parameter)
        for name, buffer in regularizer.named_buffers():
            is_learned = isinstance(buffer, nn.Parameter)  # trained by the regularizer's internal optimizer
            if buffer.is_floating_point() and (averages or is_learned):
                self.register_buffer(name.replace(".", "/"), buffer)


def preserve_exchanged_tensors(
    run: RunConfig, model: nn.Module, regularizers: Sequence[Regularizer]
) -> contextlib.AbstractContextManager[None]:
    """On exit, restore the regularizer tensors that are averaged across workers.

    Load a checkpoint inside this context to keep it from overwriting newer values received from peers.
    """
    return preserve_state(exchanged_modules(run, model, regularizers)[1:])


def flatten_exchanged_weights(run: RunConfig, model: nn.Module, regularizers: Sequence[Regularizer]) -> FlatParameters:
    """Flatten the model and regularizer weights into one vector, with the layout used in training and checkpoints."""
    return FlatParameters(exchanged_modules(run, model, regularizers), get_method_options(run).local_patterns())


def exchanged_modules(run: RunConfig, model: nn.Module, regularizers: Sequence[Regularizer]) -> list[nn.Module]:
    """Return the modules whose tensors are averaged across workers: the model, then wrappers for its regularizers."""
    modules = [ExchangedTensors(regularizer, run.train.exchange_regularizer_state) for regularizer in regularizers]
    return [model, *(module for module in modules if module.state_dict())]
