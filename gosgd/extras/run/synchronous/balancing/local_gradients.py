"""Notices a script that uses its gradients before DDP has summed them. With moved work they are not its own."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.step.models import DDPModel

_TENSORS, _ELEMENTS = 4, 16


class EarlyChange(Enum):
    """What a script has changed between a backward pass and its all-reduce. The values are words for the user."""

    WEIGHTS = "its weights before DDP has summed the gradients"
    GRADIENTS = "its gradients before DDP has summed them"


class _TensorSample(NamedTuple):
    """Some gradients or weights. A change through `data` shows only in their values."""

    versions: list[tuple[int, int]]
    values: Tensor | None

    @classmethod
    def of(cls, tensors: list[Tensor], with_values: bool) -> _TensorSample:
        dense = [one.detach() for one in tensors if with_values and one.layout == torch.strided]
        values = torch.cat([one[(0,) * (one.dim() - 1)].reshape(-1)[:_ELEMENTS] for one in dense]) if dense else None
        return cls([(id(one), one._version) for one in tensors], values)

    def differs(self, tensors: list[Tensor]) -> bool:
        now = _TensorSample.of(tensors, self.values is not None)
        if now.versions != self.versions or now.values is None or self.values is None:
            return now.versions != self.versions
        return not torch.equal(now.values.nan_to_num(), self.values.nan_to_num())


class LocalGradients:
    """Samples some gradients and weights after a backward pass under `no_sync`, to notice changes of them."""

    def __init__(self) -> None:
        self._unsummed: dict[DDPModel, tuple[_TensorSample, _TensorSample]] = {}

    @contextlib.contextmanager
    def in_backward(self, models: list[DDPModel], summed: list[DDPModel], with_values: bool) -> Iterator[None]:
        """Sample the gradients and weights of each model that gets gradients in a block without an all-reduce."""
        before = [_TensorSample.of(_gradients(model), with_values=False) for model in models]
        yield
        self.forget(summed)
        for model, sample in zip(models, before, strict=True):
            if model not in summed and sample.differs(gradients := _gradients(model)):
                self._unsummed[model] = (
                    _TensorSample.of(gradients, with_values),
                    _TensorSample.of(_weights(model), with_values),
                )

    def forget(self, models: list[DDPModel]) -> None:
        """Stop watching some models, whose gradients have been all-reduced."""
        for model in models:
            self._unsummed.pop(model, None)

    def check(self) -> tuple[EarlyChange | None, list[DDPModel]]:
        """Return what the script has changed since that pass, and the models whose gradients it has discarded."""
        discarded = []
        for model, (gradients, weights) in list(self._unsummed.items()):
            has_new_weights, present = weights.differs(_weights(model)), _gradients(model)
            if not has_new_weights and not gradients.differs(present):
                continue
            del self._unsummed[model]
            if has_new_weights:
                return EarlyChange.WEIGHTS, []
            if any(one.any() for one in present if one.layout == torch.strided):
                return EarlyChange.GRADIENTS, []
            discarded.append(model)
        return None, discarded


def _weights(model: DDPModel) -> list[Tensor]:
    return [*model.synchronized[:_TENSORS], *model.synchronized[_TENSORS:][-_TENSORS:]]


def _gradients(model: DDPModel) -> list[Tensor]:
    return [one.grad for one in _weights(model) if one.grad is not None]
