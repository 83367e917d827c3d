"""Tracks the modules that a script has wrapped in DDP, and which of them the current training run exchanges."""

import contextlib
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.flat_parameters import keep_storage_address


class ScriptModels:
    """Holds weak references to the DDP-wrapped modules, so that the script can still free an earlier model."""

    def __init__(self) -> None:
        # Maps each module to the names of its trainable parameters, in wrapping order, which is the same on all ranks.
        self._known: weakref.WeakKeyDictionary[nn.Module, frozenset[str]] = weakref.WeakKeyDictionary()
        self._new: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._forwarded: list[nn.Module] = []
        self._unwrapped: nn.Module | None = None
        self._hooks: list[RemovableHandle] = []
        self.in_training: weakref.WeakSet[nn.Module] = weakref.WeakSet()

    def add(self, module: nn.Module) -> None:
        """Register a module whose weights the next training run will exchange."""
        self._known.pop(module, None)
        self._known[module] = frozenset(name for name, one in module.named_parameters() if one.requires_grad)
        self._new.add(module)
        self.in_training.discard(module)
        self._forwarded.clear()  # the previous model may have been evaluated with gradients enabled

    def train_without_ddp(self, module: nn.Module) -> None:
        """Register a module that has no DDP wrapper, and attribute backward passes to it until training ends."""
        if self._unwrapped is not module:
            self._unwrapped = module
            self.add(module)

    def note_forward(self, module: nn.Module) -> None:
        """Record that `module` ran a forward pass, so the next backward pass is attributed to it."""
        if module not in self._forwarded:
            self._forwarded.append(module)

    def take_used(self) -> list[nn.Module]:
        """Return and clear the list of modules that ran a forward pass since the previous backward pass."""
        used, self._forwarded = self._forwarded, []
        return used if used or self._unwrapped is None else [self._unwrapped]

    def hook(self, before_forward: Callable[[nn.Module, Any], None]) -> None:
        if not self._hooks:
            self._hooks = [module.register_forward_pre_hook(before_forward) for module in self.in_training]

    def unhook(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def end_training(self) -> None:
        self.in_training.clear()
        self._unwrapped = None

    def begin_training(self, used: Sequence[nn.Module]) -> list[nn.Module]:
        """Return the modules that a new training run exchanges, given those `used` in its first backward pass.

        If a newly wrapped module is used, all newly wrapped modules are included. If an older module is used, the
        modules that are currently being trained stay included, because the script may alternate between them.
        """
        for module in used:
            if module not in self._known:  # under torchrun, a trainer reuses the DDP wrapper of an earlier run
                self.add(module)
        new = [module for module in used if module in self._new]
        chosen = {*used, *(self._new if new else ()), *(self.in_training if len(new) < len(used) else ())}
        self._new -= chosen
        self.in_training = weakref.WeakSet(chosen)
        return [module for module in self._known if module in chosen]

    def keep_addresses(self, has_captured_graph: bool) -> None:
        """Prevent the exchange from moving parameters whose memory a CUDA graph or another tensor may reference."""
        for module in self.in_training:
            for parameter in module.parameters():
                if has_captured_graph or _has_alias(parameter):
                    keep_storage_address(parameter)

    @contextlib.contextmanager
    def unfrozen(self) -> Iterator[None]:
        """Temporarily unfreeze the parameters that were trainable when DDP wrapped them. GANs freeze them in turns."""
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
    """Return whether another tensor aliases a parameter. A parameter that is a view of a larger buffer gives False."""
    if type(parameter) is not nn.Parameter or parameter.layout != torch.strided or not parameter.requires_grad:
        return False
    storage = parameter.untyped_storage()
    # The parameter and the variable `storage` account for two references.
    return storage.nbytes() == parameter.nbytes and torch._C._storage_Use_Count(storage._cdata) > 2
