"""Checksums of samples, with which gosgd finds out how an `IterableDataset` behaves."""

import copy
import zlib
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset

from gosgd.trainers.data.sampling.loader_process import call_in_loader_process, init_worker
from gosgd.trainers.torch_settings.rng_state import seed_cpu

_DIGEST_ELEMENTS = 256
_COMPARED_SAMPLES = 8


def digest(batch: Any) -> int:
    checksum = 0
    for leaf in tree_leaves(dict(batch) if hasattr(batch, "keys") else batch):
        if isinstance(leaf, Tensor) and leaf.is_cpu and leaf.layout == torch.strided and not leaf.is_nested:
            leaf = leaf.detach().flatten()[:: leaf.numel() // _DIGEST_ELEMENTS + 1].tolist()
        if isinstance(leaf, list | str | bytes | int | float):
            checksum = zlib.crc32(repr(leaf).encode(), checksum)
    return checksum


def sample_digest(sample: Any) -> int:
    """Like `digest`, for a sample whose arrays are not tensors yet."""
    leaves = tree_leaves(dict(sample) if hasattr(sample, "keys") else sample)
    return digest([leaf.tobytes() if isinstance(leaf, np.ndarray | np.generic) else leaf for leaf in leaves])


def begins_with(source: DataLoader[Any], seed: int, checksum: int) -> bool:
    """Return whether another pass over the stream, with the global RNGs seeded, has this first sample."""
    return _try_on_copy(source, partial(_begins_with, source.dataset, seed, checksum)) is True


def has_incomplete_state(source: DataLoader[Any]) -> bool:
    """Return whether the stream yields other samples after `load_state_dict`, as one with a shuffle buffer may."""
    stream = source.dataset
    return _has_hugging_face_buffer(stream) or _try_on_copy(source, partial(_has_incomplete_state, stream)) is True


def _has_hugging_face_buffer(stream: Any) -> bool:
    """Look for the shuffle buffer of `datasets`, whose state is right until it is first refilled, and so in a test."""
    pending, seen = [stream], set()
    while pending:
        part = pending.pop()
        if type(part).__name__ == "BufferShuffledExamplesIterable":
            return True
        is_stream = isinstance(part, IterableDataset) or type(part).__module__ == "datasets.iterable_dataset"
        if is_stream and id(part) not in seen:
            seen.add(id(part))
            pending += tree_leaves(getattr(part, "__dict__", {}))
    return False


def _try_on_copy(source: DataLoader[Any], test: Callable[[], bool]) -> Any:
    try:
        return call_in_loader_process(test, partial(init_worker, None, source.dataset))
    except Exception:  # a stream that cannot be read in another process proves nothing
        return None


def _begins_with(stream: Any, seed: int, checksum: int) -> bool:
    seed_cpu(seed)
    return sample_digest(next(iter(stream))) == checksum


def _has_incomplete_state(stream: Any) -> bool:
    def continuation(samples: Any) -> list[int]:
        seed_cpu(0)  # for random augmentation
        return [sample_digest(sample) for sample in islice(samples, _COMPARED_SAMPLES)]

    samples = iter(stream)
    next(samples)
    state = copy.deepcopy(stream.state_dict())
    expected = continuation(samples)
    stream.load_state_dict(state)
    return continuation(stream) != expected
