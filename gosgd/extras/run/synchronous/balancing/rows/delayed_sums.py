"""Delays DDP's gradient all-reduce until the gradients of other ranks' samples have been accumulated.

DDP arms its reducer in the forward pass, and then treats the first gradient of each parameter as final. Forward passes
therefore run as under `no_sync`, and the reducer is armed just before the backward pass that should all-reduce.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor

from gosgd.extras.run.synchronous.step.empty_pass import make_empty_pass
from gosgd.extras.run.synchronous.step.models import DDPModel

_METADATA_KEY = "gosgd model"


class DelayedSums:
    """Postpones DDP's preparation for its all-reduce from the forward pass to the script's own backward pass."""

    def __init__(self) -> None:
        self._due: set[DDPModel] = set()

    def clear(self) -> None:
        self._due.clear()

    def begin_forward(self, model: DDPModel, ddp: Any) -> None:
        """Make the coming forward pass run as under `no_sync`, and record that the model needs an all-reduce."""
        if ddp.require_backward_grad_sync:
            self._due.add(model)
            model.pause_sync(ddp)

    def end_forward(self, model: DDPModel, outputs: Iterable[Tensor]) -> None:
        """Tag the outputs' autograd nodes with the model. Storing the nodes instead would keep the graph alive."""
        for output in outputs:
            node: Any = output.grad_fn
            if node is not None:
                node.metadata[_METADATA_KEY] = model

    def models_of(self, nodes: Iterable[Any]) -> list[DDPModel]:
        found = {node.metadata.get(_METADATA_KEY) for node in nodes} - {None}
        return sorted(found, key=lambda model: model.number)

    def prepare(self, models: Iterable[DDPModel], roots: Sequence[Tensor]) -> None:
        """Arm the reducers of the models that need an all-reduce, for the backward pass from `roots`."""
        for model in self._take_due(models):
            model.prepare_all_reduce(roots)

    def all_reduce_now(self, models: Iterable[DDPModel]) -> None:
        make_empty_pass(self._take_due(models))

    def _take_due(self, models: Iterable[DDPModel]) -> list[DDPModel]:
        due = [model for model in models if model in self._due]
        self._due -= {*due}
        return due
