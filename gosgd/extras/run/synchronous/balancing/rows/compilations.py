"""Keeps the graphs that `torch.compile` builds for parts of a batch from displacing those of the script."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

import torch

_MOST_GRAPHS_IN_A_PASS = 64
"""The most graphs that one pass may compile for one function, which all layers of a model may share."""


def compilation_seconds() -> float:
    """Return the time that this process has spent in `torch.compile`."""
    utils = sys.modules.get("torch._dynamo.utils")
    return 0.0 if utils is None else float(utils.cumulative_time_spent_ns.get("entire_frame_compile", 0)) / 1e9


@contextlib.contextmanager
def compiling_parts() -> Iterator[None]:
    """Raise the limits of recompilations by those of a block, and let earlier graphs take precedence."""
    # Otherwise a dynamic graph for the parts would be tried first, and so would also get all full batches.
    eval_frame: Any = torch._C._dynamo.eval_frame
    eval_frame._set_lru_cache(False)
    counts = torch._dynamo.convert_frame.FRAME_COMPILE_COUNTER
    before = counts.copy()
    _raise_limits(_MOST_GRAPHS_IN_A_PASS)
    try:
        yield
    finally:
        _raise_limits(max((counts - before).values(), default=0) - _MOST_GRAPHS_IN_A_PASS)


def _raise_limits(count: int) -> None:
    torch.compiler.config.recompile_limit += count
    torch.compiler.config.accumulated_recompile_limit += count
