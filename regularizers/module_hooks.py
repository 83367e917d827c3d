"""Module hooks that `torch.compile` always sees, and that copying, saving and exporting a model leave out."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

_unmarked_constants: list[Callable[..., Any]] = []


def assume_constant_result[Function: Callable[..., Any]](function: Function) -> Function:
    """Like `torch.compiler.assume_constant_result`, but deferred to the first hook: importing Dynamo takes a second."""
    _unmarked_constants.append(function)
    return function


def enable_hook_guards() -> None:
    """Stop Dynamo from running code that it compiled for a module without hooks on a module that has some."""
    import torch._dynamo

    config: Any = torch._dynamo.config
    if config.skip_nnmodule_hook_guards:
        config.skip_nnmodule_hook_guards = False
        config._config["skip_nnmodule_hook_guards"].default = False  # the assignment above is local to this thread
        # Compiled code lacks these guards. On a GPU, the public reset also imports Inductor and drops its CUDA graphs.
        torch._dynamo.reset_code_caches()


@assume_constant_result  # in torch 2.10, a traced `is_exporting()` is also true under `torch.compile`
def _is_exporting() -> bool:
    return torch.compiler.is_exporting()


def make_module_hook(owner: nn.Module, action: Callable[..., None]) -> Callable[..., None]:
    """Return a hook that passes its arguments, without the module, to `action`.

    It is a no-op during `torch.export`, and in a shallow copy of `owner`, which shares its hooks.
    """

    def hook(module: nn.Module, *arguments: Any) -> None:
        if not _is_exporting() and module is owner:
            action(*arguments)

    return hook


class _ReduceWithoutHooks:
    """Replaces `__reduce_ex__` on a module's dictionary of hooks, so that `pickle` and `deepcopy` skip some entries."""

    def __init__(self, hooks: OrderedDict[int, Any]) -> None:
        self._hooks = hooks
        self.skipped: set[int] = set()

    def __call__(self, protocol: int) -> tuple[Any, ...]:
        return OrderedDict, (), None, None, (item for item in self._hooks.items() if item[0] not in self.skipped)


class ModuleHook:
    """Registers a forward hook that copies of the module lack, unless this object is copied together with the module.

    Args:
        action: called with the hook's arguments, without the module. It must be picklable.
        before: whether to register a pre-hook.
        options: passed to PyTorch, such as `prepend`.
    """

    def __init__(self, module: nn.Module, action: Callable[..., None], before: bool = False, **options: bool) -> None:
        self._module, self._action, self._is_first = module, action, options.get("prepend", False)
        register = module.register_forward_pre_hook if before else module.register_forward_hook
        self._handle = handle = register(make_module_hook(module, action), **options)
        # The module's dictionary of hooks, followed by those that hold this hook's flags, such as `with_kwargs`.
        tables: list[Any] = [reference() for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref)]
        self._tables = [table for table in tables if handle.id in table]
        self._activate()

    def _activate(self) -> None:
        enable_hook_guards()
        while _unmarked_constants:
            torch.compiler.assume_constant_result(_unmarked_constants.pop())  # type: ignore[no-untyped-call]
        for table in self._tables:
            vars(table).setdefault("__reduce_ex__", _ReduceWithoutHooks(table)).skipped.add(self._handle.id)

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Write to the dictionaries directly, because a module that contains its regularizer is not restored yet.
        vars(self).update(state)
        for index, table in enumerate(self._tables):
            table[self._handle.id] = True if index else make_module_hook(self._module, self._action)
            table.move_to_end(self._handle.id, last=not self._is_first)
        self._activate()

    def remove(self) -> None:
        self._handle.remove()
        self._tables = []
