"""Tracks the padding mask of a batch of sequences, so that regularizers can ignore padding."""

import inspect
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.configs.user_components import signature
from gosgd.regularizers.data_flow import tracing
from gosgd.regularizers.module_hooks import ModuleHook, assume_constant_result
from gosgd.regularizers.sequence_layout import time_first_layers

MASK_ARGUMENT = "attention_mask"


class PaddingMaskTracker:
    """Captures the `attention_mask` argument of a model and of any Hugging Face submodels.

    The most recently passed mask applies, so an encoder and a decoder each use their own mask.
    """

    def __init__(self, model: nn.Module) -> None:
        self.given: Tensor | None = None  # fallback mask [batch, seq] for forward passes without an `attention_mask`
        self.has_seen_mask = False
        self.model = model
        self.time_first: set[str] | None = None  # modules that return [seq, batch, ...]; None until a mask is square
        self.handles: list[ModuleHook] = []
        self._argument: Tensor | None = None  # the most recent `attention_mask` argument
        self._is_passed = False  # whether this forward pass has received an `attention_mask`
        self._indexed: tuple[Tensor, tuple[Tensor, ...]] | None = None  # cached (mask, its nonzero indices)
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):
                arg_names = list(signature(type(module).forward).parameters)[1:] if _has_python_forward(module) else []
                if module is model or {MASK_ARGUMENT, "input_ids"} <= set(arg_names):
                    self._register_hook(module, arg_names, module is model)

    def _register_hook(self, module: nn.Module, arg_names: list[str], is_root: bool) -> None:
        arg_index = arg_names.index(MASK_ARGUMENT) if MASK_ARGUMENT in arg_names else None
        capture_mask = partial(self._capture_mask, arg_index, is_root)
        self.handles.append(ModuleHook(module, capture_mask, before=True, with_kwargs=True))

    def _capture_mask(self, index: int | None, is_root: bool, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if is_root:
            self._argument, self._is_passed = None, False
        mask = args[index] if index is not None and index < len(args) else kwargs.get(MASK_ARGUMENT)
        if mask is None:
            self._argument = None
        elif isinstance(mask, Tensor) and mask.dim() == 2:  # skip 4D masks that the model derives from the 2D one
            self._argument = mask != 0
            self._is_passed = self.has_seen_mask = True
        is_pass = is_root and torch.is_grad_enabled() and not tracing.is_active
        if is_pass and (mask := self.mask) is not None and 1 < len(mask) == mask.shape[-1] and _lacks_layouts(self):
            state = self._argument, self._is_passed  # the additional pass overwrites them
            _find_layouts(self, mask, *args, **kwargs)
            self._argument, self._is_passed = state

    def is_time_first(self, layer: str, output: Tensor, mask: Tensor) -> bool:
        """Return whether the output of a layer is [seq, batch, ...]."""
        if output.dim() < 3 or output.shape[:2] != mask.shape[::-1]:
            return False
        return output.shape[:2] != mask.shape or layer in (self.time_first or ())

    @property
    def mask(self) -> Tensor | None:
        """The mask [batch, seq] for the currently executing layers; False marks padding."""
        return self._argument if self._is_passed else self.given

    def select_tokens(self, tensor: Tensor, mask: Tensor) -> Tensor:
        """Drop the padding: [batch, seq, ...] -> [tokens, ...]. The indices are cached to avoid repeated GPU syncs."""
        if self._indexed is None or self._indexed[0] is not mask:
            self._indexed = mask, mask.nonzero(as_tuple=True)
        return tensor[self._indexed[1]]

    def reset(self) -> None:
        self.given = self._argument = self._indexed = None
        self._is_passed = False


@assume_constant_result
def _lacks_layouts(tracker: PaddingMaskTracker) -> bool:
    return tracker.time_first is None


@assume_constant_result
def _find_layouts(tracker: PaddingMaskTracker, mask: Tensor, /, *args: Any, **kwargs: Any) -> bool:
    find = torch.compiler.disable(time_first_layers)  # type: ignore[no-untyped-call, unused-ignore]
    tracker.time_first = find(tracker.model, args, kwargs, len(mask))
    return True  # Dynamo expects a constant return value


def _has_python_forward(module: nn.Module) -> bool:
    return inspect.isfunction(getattr(type(module), "forward", None))


def broadcastable_mask(mask: Tensor, tensor: Tensor) -> Tensor:
    """Append singleton dimensions to a mask, so that it broadcasts with `tensor`."""
    return mask.reshape(mask.shape + (1,) * (tensor.dim() - mask.dim()))
