"""Detects changes to gradients or weights before DDP's all-reduce, which are incompatible with load balancing.

Until the all-reduce, a rank's gradient covers the samples that it computed, rather than its own batch.
"""

import contextlib
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.step.models import DDPModel

_SAMPLED_TENSORS, _SAMPLED_ELEMENTS = 4, 16


class EarlyChange(Enum):
    """What a script modified between a backward pass and its all-reduce. The values appear in log messages."""

    WEIGHTS = "its weights before DDP has summed the gradients"
    GRADIENTS = "its gradients before DDP has summed them"


class _Fingerprint(NamedTuple):
    """Version counters and a few values of some tensors. The values reveal writes through `.data`."""

    versions: list[tuple[int, int]]
    values: Tensor | None

    @classmethod
    def of(cls, tensors: list[Tensor], with_values: bool) -> _Fingerprint:
        dense = [one.detach() for one in tensors if with_values and one.layout == torch.strided]
        values = (
            torch.cat([one[(0,) * (one.dim() - 1)].reshape(-1)[:_SAMPLED_ELEMENTS] for one in dense]) if dense else None
        )
        return cls([(id(one), one._version) for one in tensors], values)

    def differs(self, tensors: list[Tensor]) -> bool:
        now = _Fingerprint.of(tensors, self.values is not None)
        if now.versions != self.versions or now.values is None or self.values is None:
            return now.versions != self.versions
        return not torch.equal(now.values.nan_to_num(), self.values.nan_to_num())


class LocalGradients:
    """Fingerprints a few gradients and weights after a backward pass under `no_sync`, to detect later changes."""

    def __init__(self) -> None:
        self._unreduced: dict[DDPModel, tuple[_Fingerprint, _Fingerprint]] = {}

    @contextlib.contextmanager
    def in_backward(self, models: list[DDPModel], summed: list[DDPModel], with_values: bool) -> Iterator[None]:
        """Wrap a backward pass, and fingerprint each model that received gradients in it but was not all-reduced."""
        before = [_Fingerprint.of(_sampled_gradients(model), with_values=False) for model in models]
        yield
        self.forget(summed)
        for model, sample in zip(models, before, strict=True):
            if model not in summed and sample.differs(gradients := _sampled_gradients(model)):
                self._unreduced[model] = (
                    _Fingerprint.of(gradients, with_values),
                    _Fingerprint.of(_sampled_weights(model), with_values),
                )

    def forget(self, models: list[DDPModel]) -> None:
        for model in models:
            self._unreduced.pop(model, None)

    def check(self) -> tuple[EarlyChange | None, list[DDPModel]]:
        """Return what the script modified since the backward pass, and the models whose gradients it has zeroed."""
        discarded = []
        for model, (gradients, weights) in list(self._unreduced.items()):
            has_new_weights, current = weights.differs(_sampled_weights(model)), _sampled_gradients(model)
            if not has_new_weights and not gradients.differs(current):
                continue
            del self._unreduced[model]
            if has_new_weights:
                return EarlyChange.WEIGHTS, []
            if any(one.any() for one in current if one.layout == torch.strided):
                return EarlyChange.GRADIENTS, []
            discarded.append(model)
        return None, discarded


def _sampled_weights(model: DDPModel) -> list[Tensor]:
    return [*model.synchronized[:_SAMPLED_TENSORS], *model.synchronized[_SAMPLED_TENSORS:][-_SAMPLED_TENSORS:]]


def _sampled_gradients(model: DDPModel) -> list[Tensor]:
    return [one.grad for one in _sampled_weights(model) if one.grad is not None]
