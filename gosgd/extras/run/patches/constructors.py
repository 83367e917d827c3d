"""Registers the modules and `GradScaler`s that a script creates, so that their state can be restored."""

import functools
import sys
from typing import Any

import torch
from torch import nn

from gosgd.extras.run.process import in_main_thread
from gosgd.extras.run.state.built_objects import BUILT
from gosgd.extras.run.strategy import Function
from gosgd.utils.patches import wrap


@functools.cache
def patch_constructors() -> None:
    """Add each new module and `GradScaler` to `BUILT`. `copy.deepcopy` and `torch.load` call `__setstate__`."""

    @torch.compiler.disable  # type: ignore[untyped-decorator, unused-ignore]
    def register(built: Any) -> None:
        """Add an object to `BUILT`. Dynamo is disabled, or it would compile this after a graph break in `__init__`."""
        if in_main_thread():
            BUILT.add(built, sys._getframe())

    def construct(original: Function, built: Any, /, *arguments: Any, **options: Any) -> None:
        original(built, *arguments, **options)
        if not torch.compiler.is_compiling():
            register(built)

    wrap("torch", nn.Module, "__init__")(construct)
    wrap("torch", nn.Module, "__setstate__")(construct)
    wrap("torch", torch.amp.GradScaler, "__init__")(construct)
