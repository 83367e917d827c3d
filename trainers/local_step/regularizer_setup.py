"""Construction of a run's regularizers, and selection of their exchanged tensors."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator, Sequence
from typing import Any

from torch import nn

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.regularizers import REGULARIZERS, Regularizer, Reve
from gosgd.regularizers.base import CustomRegularizer, default_arguments
from gosgd.regularizers.reve import ONE_CLASS
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig, method_options_of_run, options
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import inputs_of
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.utils.errors import UserError


def build(run: RunConfig, model: nn.Module, data: Data) -> list[Regularizer]:
    """Build the regularizers of a run and attach them to the model.

    Args:
        model: on its device.
        data: provides one batch, which determines the shapes of the regularizers' parameters.

    Raises:
        UserError: an option does not fit the model or the batch.
    """
    if not run.regularizers:
        return []
    batches = data.batches(rank=0, world_size=1, seed=run.seed)
    inputs = inputs_of(next(batches))
    batches.close()
    with Precision(run.train.precision, data.device).forward():  # some kernels accept only 16 bits
        found = [_build(model, config, inputs) for config in run.regularizers]
    task = tasks.build(run.task, data)
    if not task.has_classes:
        for config, regularizer in zip(run.regularizers, found, strict=True):
            if isinstance(regularizer, Reve) and isinstance(task, tasks.LanguageModel):
                raise UserError(f"got regularizer {config.name!r} for a language model: {ONE_CLASS}")
            if regularizer.needs_classes:
                raise UserError(
                    f"regularizer {config.name!r} needs a class for each sample, but the task {type(task).__name__}"
                    " has no class labels; remove the regularizer, or set has_classes = True in a custom task"
                )
    return found


def _build(model: nn.Module, config: Any, inputs: Any) -> Regularizer:
    kind = REGULARIZERS.get(config.name)
    if not (isinstance(kind, type) and issubclass(kind, Regularizer)):
        raise UserError(f"regularizer {config.name!r} is {kind!r}, expected a subclass of regularizers.Regularizer")
    if isinstance(config, CustomRegularizer):
        with default_arguments(inputs, config.at):
            return REGULARIZERS.create(config, model, example_inputs=inputs)  # type: ignore[no-any-return]
    return kind(model, example_inputs=inputs, **options(config))


def with_earlier_values(stored: RunConfig) -> RunConfig:
    """The configuration of a stored run, whose regularizers behave as in the release that wrote it."""
    completed = []
    for config in stored.regularizers:
        missing = {key: value for key, value in config.earlier_values.items() if key not in config.model_fields_set}
        completed.append(config.model_copy(update=missing))
    return stored.model_copy(update={"regularizers": completed})


class ExchangedTensors(nn.Module):
    """Module that shares the exchanged tensors of a regularizer: what it learns and, with `averages`, its buffers."""

    def __init__(self, regularizer: Regularizer, averages: bool) -> None:
        super().__init__()
        for name, parameter in regularizer.named_parameters():
            self.register_parameter(name.replace(".", "/"), parameter)
        for name, buffer in regularizer.named_buffers():
            learned = isinstance(buffer, nn.Parameter)  # with an optimizer of the regularizer
            if buffer.is_floating_point() and (averages or learned):
                self.register_buffer(name.replace(".", "/"), buffer)


@contextlib.contextmanager
def keeping_exchanged_tensors(run: RunConfig, model: nn.Module, regularizers: Sequence[Regularizer]) -> Iterator[None]:
    """Let a block load only the regularizers' local state. A peer may have sent newer values of the rest."""
    exchanged = nn.ModuleList(exchanged_modules(run, model, regularizers)[1:])
    current = copy.deepcopy(exchanged.state_dict())
    yield
    exchanged.load_state_dict(current)


def exchanged_vector(run: RunConfig, model: nn.Module, regularizers: Sequence[Regularizer]) -> FlatParameters:
    """The weights as the exchange of a worker lays them out."""
    return FlatParameters(exchanged_modules(run, model, regularizers), method_options_of_run(run).local_patterns())


def exchanged_modules(run: RunConfig, model: nn.Module, regularizers: Sequence[Regularizer]) -> list[nn.Module]:
    """The model, and modules with the exchanged tensors of its regularizers."""
    modules = [ExchangedTensors(regularizer, run.train.exchange_regularizer_state) for regularizer in regularizers]
    return [model, *(module for module in modules if module.state_dict())]
