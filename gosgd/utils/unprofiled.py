"""Hides communication that outlives a training step from torch's profiler."""

import contextlib
from collections.abc import Iterator

import torch


@contextlib.contextmanager
def unprofiled() -> Iterator[None]:
    """Start gloo operations unrecorded. If a recorded one ends after the profiler, torch writes into freed memory."""
    enable = getattr(torch.autograd, "_enable_record_function", lambda _: None)
    enable(False)
    try:
        yield
    finally:
        enable(True)
