"""Predicts how long a checkpoint takes, before the job has written one."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import torch
from torch.utils._pytree import tree_leaves

from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.tensor_file import TensorFile
from gosgd.trainers.worker.training_state import TrainingState

_PROBE_BYTES = 64 << 20
_SLOWEST_WEIGHT_BYTES_PER_S = 1e6
"""Assumes a checkpoint of eight times the weights, and 8 MB/s."""


def predict_save_s(exchange: Exchange, trainer: TrainingState, folder: Path, limit_s: float) -> float:
    """Time a small file and extrapolate. Return 0 if the model is too small to take `limit_s` on any disk.

    All workers call this after their first step, so the optimizer has its state, and they compete for the disk.
    """
    shard = exchange.job.shard
    shards = 1 if shard is None else shard.count
    weight_bytes = exchange.flat.vector.nbytes * shards
    if weight_bytes < limit_s * _SLOWEST_WEIGHT_BYTES_PER_S:
        return 0.0
    nbytes = weight_bytes + _tensor_bytes(trainer.state_dict())
    if exchange.traits.collective:  # an asynchronous method would take the call for a checkpoint
        nbytes += _tensor_bytes(exchange.state_dict()) * shards
    if shard is not None and shard.index:
        return 0.0
    probe = torch.ones(1, dtype=torch.uint8, device="cpu").expand(min(nbytes, _PROBE_BYTES))
    path = folder / f"worker-{exchange.me.rank}" / ".step-probe"  # like other temporary files, removed after a crash
    start_time = time.monotonic()
    with contextlib.suppress(OSError):  # a checkpoint will report it
        TensorFile({"probe": probe}, {}).write(path)
        path.unlink()
    return (time.monotonic() - start_time) * nbytes / probe.nbytes


def _tensor_bytes(state: object) -> int:
    return sum(leaf.shape.numel() * leaf.itemsize for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor))
