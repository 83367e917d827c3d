"""Keeps the graphs that `torch.compile` builds for partial batches from displacing the full-batch graphs."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

import torch

_MAX_GRAPHS_PER_PASS = 64
"""Limit on the graphs that one pass may compile for one function. It is high because all layers may share the code."""


def compilation_seconds() -> float:
    utils = sys.modules.get("torch._dynamo.utils")
    return 0.0 if utils is None else float(utils.cumulative_time_spent_ns.get("entire_frame_compile", 0)) / 1e9


@contextlib.contextmanager
def compiling_parts() -> Iterator[None]:
    """Exempt compilations in this context from the recompile limits, and give earlier graphs precedence."""
    # With LRU ordering, the dynamic-shape graph for partial batches would be tried first, and run full batches too.
    eval_frame: Any = torch._C._dynamo.eval_frame
    eval_frame._set_lru_cache(False)
    counts = torch._dynamo.convert_frame.FRAME_COMPILE_COUNTER
    before = counts.copy()
    _raise_limits(_MAX_GRAPHS_PER_PASS)
    try:
        yield
    finally:
        _raise_limits(max((counts - before).values(), default=0) - _MAX_GRAPHS_PER_PASS)


def _raise_limits(count: int) -> None:
    torch.compiler.config.recompile_limit += count
    torch.compiler.config.accumulated_recompile_limit += count
