"""Finds out which positions of a batch of sequences hold tokens, and which are padding."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from gosgd.regularizers.layer_hooks import hook_of

MASK = "attention_mask"


class Padding:
    """Reads the argument `attention_mask` of a model, and of the models of transformers inside it.

    The latest one applies, so that an encoder and a decoder each have their own.

    Attributes:
        given: a mask [K, T] for passes in which the model gets none.
        has_seen_mask: whether the model has got one in any pass.
    """

    def __init__(self, model: nn.Module) -> None:
        self.given: Tensor | None = None
        self.has_seen_mask = False
        self.handles: list[RemovableHandle] = []
        self._argument: Tensor | None = None
        self._is_passed = False
        self._indexed: tuple[Tensor, tuple[Tensor, ...]] | None = None
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):
                names = list(inspect.signature(type(module).forward).parameters)[1:] if _has_code(module) else []
                if module is model or {MASK, "input_ids"} <= set(names):
                    self._watch(module, names, module is model)

    def _watch(self, module: nn.Module, names: list[str], is_outermost: bool) -> None:
        position = names.index(MASK) if MASK in names else None

        def read(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            if is_outermost:
                self._argument, self._is_passed = None, False
            mask = args[position] if position is not None and position < len(args) else kwargs.get(MASK)
            if mask is None:
                self._argument = None
            elif isinstance(mask, Tensor) and mask.dim() == 2:  # other forms are derived from an earlier one
                self._argument = mask != 0
                self._is_passed = self.has_seen_mask = True

        self.handles.append(module.register_forward_pre_hook(hook_of(module, read), with_kwargs=True))

    @property
    def mask(self) -> Tensor | None:
        """[K, T], true for the tokens of the layers that run now."""
        return self._argument if self._is_passed else self.given

    def tokens_of(self, tensor: Tensor, mask: Tensor) -> Tensor:
        """Return [tokens, ...] of a tensor [K, T, ...]. This waits for the device, once for each mask."""
        if self._indexed is None or self._indexed[0] is not mask:
            self._indexed = mask, mask.nonzero(as_tuple=True)
        return tensor[self._indexed[1]]

    def reset(self) -> None:
        """Forget the masks of the last pass."""
        self.given = self._argument = self._indexed = None
        self._is_passed = False


def _has_code(module: nn.Module) -> bool:
    return inspect.isfunction(getattr(type(module), "forward", None))


def for_elements(mask: Tensor, tensor: Tensor) -> Tensor:
    """Reshape a mask of the first dimensions of a tensor, so that it broadcasts with that tensor."""
    return mask.reshape(mask.shape + (1,) * (tensor.dim() - mask.dim()))
