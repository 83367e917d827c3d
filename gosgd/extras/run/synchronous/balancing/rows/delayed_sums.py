"""Keeps DDP from summing until the gradients of other ranks' rows have been added.

DDP prepares for its sum in the forward pass, and then takes the first gradient of each parameter for the whole one. So
forward passes run as under `no_sync`, and DDP is prepared just before the backward pass in which it is to sum.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor

from gosgd.extras.run.synchronous.step.empty_pass import make_empty_pass
from gosgd.extras.run.synchronous.step.models import DDPModel

_MARK = "gosgd model"


class DelayedSums:
    """Postpones DDP's preparation for its all-reduce from the forward pass to the script's own backward pass."""

    def __init__(self) -> None:
        self._due: set[DDPModel] = set()

    def clear(self) -> None:
        """Forget which models have an all-reduce due."""
        self._due.clear()

    def begin_forward(self, model: DDPModel, ddp: Any) -> None:
        """Run a forward pass as under `no_sync`, and remember that the model's all-reduce is due."""
        if ddp.require_backward_grad_sync:
            self._due.add(model)
            model.pause_sync(ddp)

    def end_forward(self, model: DDPModel, outputs: Iterable[Tensor]) -> None:
        """Tag the autograd nodes of a model's outputs with the model. A reference to them would keep them alive."""
        for output in outputs:
            node: Any = output.grad_fn
            if node is not None:
                node.metadata[_MARK] = model

    def models_of(self, nodes: Iterable[Any]) -> list[DDPModel]:
        """Return the models that a backward pass through some nodes reaches."""
        found = {node.metadata.get(_MARK) for node in nodes} - {None}
        return sorted(found, key=lambda model: model.number)

    def prepare(self, models: Iterable[DDPModel], roots: Sequence[Tensor]) -> None:
        """Prepare DDP to all-reduce in the backward pass from `roots`, for the models that have one due."""
        for model in self._take_due(models):
            model.prepare_all_reduce(roots)

    def all_reduce_now(self, models: Iterable[DDPModel]) -> None:
        """Sum the gradients that the models have, in a backward pass that adds nothing to them."""
        make_empty_pass(self._take_due(models))

    def _take_due(self, models: Iterable[DDPModel]) -> list[DDPModel]:
        due = [model for model in models if model in self._due]
        self._due -= {*due}
        return due
