"""The modules that a script has wrapped in DDP, and which of them belong to one training."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.flat_parameters import keep_storage_address


class ScriptModels:
    """Tracks the modules in DDP by weak references, so that the script can free an earlier model."""

    def __init__(self) -> None:
        # In the order of their construction, which is the same on all ranks; with the names of trained parameters.
        self._known: weakref.WeakKeyDictionary[nn.Module, frozenset[str]] = weakref.WeakKeyDictionary()
        self._new: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._forwarded: list[nn.Module] = []
        self._unwrapped: nn.Module | None = None
        self._hooks: list[RemovableHandle] = []
        self.in_training: weakref.WeakSet[nn.Module] = weakref.WeakSet()

    def add(self, module: nn.Module) -> None:
        """Register a module, whose weights the next training will exchange."""
        self._known.pop(module, None)
        self._known[module] = frozenset(name for name, one in module.named_parameters() if one.requires_grad)
        self._new.add(module)
        self.in_training.discard(module)
        self._forwarded.clear()  # an evaluation of the earlier model may have had forward passes with gradients

    def train_without_ddp(self, module: nn.Module) -> None:
        """Count every backward pass until the end of the next training as one through a module in DDP."""
        if self._unwrapped is not module:
            self._unwrapped = module
            self.add(module)

    def note_forward(self, module: nn.Module) -> None:
        """Add a module to those that the next backward pass goes through."""
        if module not in self._forwarded:
            self._forwarded.append(module)

    def take_used(self) -> list[nn.Module]:
        """Return the modules that a backward pass has gone through."""
        used, self._forwarded = self._forwarded, []
        return used if used or self._unwrapped is None else [self._unwrapped]

    def hook(self, before_forward: Callable[[nn.Module, Any], None]) -> None:
        """Give the modules in training a hook, unless they have it."""
        if not self._hooks:
            self._hooks = [module.register_forward_pre_hook(before_forward) for module in self.in_training]

    def unhook(self) -> None:
        """Remove the hooks."""
        while self._hooks:
            self._hooks.pop().remove()

    def end_training(self) -> None:
        """Clear the set of modules that are being trained."""
        self.in_training.clear()
        self._unwrapped = None

    def begin_training(self, used: Sequence[nn.Module]) -> list[nn.Module]:
        """Choose the modules of a training, of which `used` are in its first backward pass.

        New modules begin together. An older one that is used again may take turns with those that are in training.
        """
        for module in used:
            if module not in self._known:  # a trainer has kept its DDP from an earlier training under torchrun
                self.add(module)
        new = [module for module in used if module in self._new]
        chosen = {*used, *(self._new if new else ()), *(self.in_training if len(new) < len(used) else ())}
        self._new -= chosen
        self.in_training = weakref.WeakSet(chosen)
        return [module for module in self._known if module in chosen]

    def keep_addresses(self, has_captured_graph: bool) -> None:
        """Let the parameters stay where they are if a CUDA graph or another tensor may read their memory."""
        for module in self.in_training:
            for parameter in module.parameters():
                if has_captured_graph or _has_alias(parameter):
                    keep_storage_address(parameter)

    @contextlib.contextmanager
    def unfrozen(self) -> Iterator[None]:
        """In the block, all parameters that DDP has known require gradients. A GAN freezes some of them in turns."""
        frozen = [
            parameter
            for module in self.in_training
            for name, parameter in module.named_parameters()
            if name in self._known[module] and not parameter.requires_grad
        ]
        for parameter in frozen:
            parameter.requires_grad_(True)
        try:
            yield
        finally:
            for parameter in frozen:
                parameter.requires_grad_(False)


def _has_alias(parameter: nn.Parameter) -> bool:
    """Return whether another tensor shares the memory of a parameter, and is no neighbour in a larger block."""
    if type(parameter) is not nn.Parameter or parameter.layout != torch.strided or not parameter.requires_grad:
        return False
    storage = parameter.untyped_storage()
    return storage.nbytes() == parameter.nbytes and torch._C._storage_Use_Count(storage._cdata) > 2  # with `storage`
