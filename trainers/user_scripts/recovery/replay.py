"""Makes the steps cheap that a restarted script repeats, so that it soon reaches the others."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from gosgd.trainers.user_scripts.batch_contents import tensors_in

_KEPT_SHAPES = 4


class Replay:
    """Answers a forward pass with the output of an earlier one, and a backward pass with zeros.

    Attributes:
        is_possible: False if the script needs real graphs, as for a gradient penalty.
    """

    def __init__(self) -> None:
        self.is_possible = True
        self._outputs: dict[Any, Any] = {}
        self._zeros: dict[int, Tensor] = {}
        self._stdout: int | None = None

    def output(self, model: int, inputs: Any) -> Any:
        """Return an output for inputs of the same shapes, or None if there has been none."""
        kept = self._outputs.get(_key(model, inputs))
        return None if kept is None else tree_map_only(Tensor, torch.clone, kept)

    def keep(self, model: int, inputs: Any, output: Any) -> None:
        """Take note of the output of a real forward pass."""
        if len(self._outputs) >= _KEPT_SHAPES * (model + 1):
            del self._outputs[next(iter(self._outputs))]
        self._outputs[_key(model, inputs)] = tree_map_only(Tensor, _without_graph, output)

    def backward(self, parameters: Iterable[Tensor]) -> None:
        """Give parameters a gradient, which the script may clip or unscale."""
        for parameter in parameters:
            if parameter.requires_grad and parameter.grad is None:
                if id(parameter) not in self._zeros:
                    self._zeros[id(parameter)] = torch.zeros_like(parameter)
                parameter.grad = self._zeros[id(parameter)]

    def end(self) -> None:
        """Free the memory."""
        self._outputs.clear()
        self._zeros.clear()

    def hide_output(self, hides: bool) -> None:
        """Discard the script's standard output. Its lines have been shown, and its losses mean nothing."""
        if hides == (self._stdout is not None):
            return
        sys.stdout.flush()
        if self._stdout is None:
            self._stdout = os.dup(1)
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, 1)
            os.close(nowhere)
        else:
            os.dup2(self._stdout, 1)
            os.close(self._stdout)
            self._stdout = None


def _key(model: int, inputs: Any) -> Any:
    return model, *(tuple(tensor.shape) for tensor in tensors_in(inputs))


def _without_graph(tensor: Tensor) -> Tensor:
    return tensor.detach().clone().requires_grad_(tensor.requires_grad)
