"""Hides communication that outlives a training step from torch's profiler."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from torch._C._autograd import _enable_record_function


@contextlib.contextmanager
def unprofiled() -> Iterator[None]:
    """Start gloo operations unrecorded. If a recorded one ends after the profiler, torch writes into freed memory."""
    _enable_record_function(False)
    try:
        yield
    finally:
        _enable_record_function(True)
