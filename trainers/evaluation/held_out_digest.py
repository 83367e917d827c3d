"""A checksum of the held-out data, by which `train.monitor` recognizes scores that are no longer comparable."""

from __future__ import annotations

import hashlib
import json
import math
import zlib

from torch import Tensor

from gosgd.configs import Custom
from gosgd.gossip.weights.tensor_pieces import as_integers, pieces
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import Batch, map_tensors
from gosgd.trainers.torch_settings.rng_state import seeded

_MOST_VALUES = 2**26
"""Larger held-out sets are sampled, because decoding all their images would delay the start by minutes."""


def held_out_digest(run: RunConfig, data: Data) -> str:
    """Return a digest of the evaluated samples, and of the options of a custom task, which define its metrics."""
    checksums = sample_checksums(data, run.run.eval_samples)
    task = run.task.model_dump(mode="json") if isinstance(run.task, Custom) else None
    return hashlib.sha256(json.dumps([checksums, task], sort_keys=True).encode()).hexdigest()[:16]


def sample_checksums(data: Data, samples: int | None = None) -> dict[int, int]:
    """Return a checksum of the held-out samples for each tensor of a batch, so that the batch size has no effect."""
    most = max(1, _MOST_VALUES // math.prod(data.shape))
    checksums: dict[int, int] = {}
    with seeded(0, data.device):
        for batch in data.test_batches(min(most, samples or most)):
            for index, tensor in enumerate(tensors_of(batch)):
                checksums[index] = crc(tensor, checksums.get(index, 0))
    return checksums


def tensors_of(batch: Batch) -> list[Tensor]:
    """Return all tensors of a batch."""
    tensors = []

    def add(tensor: Tensor) -> Tensor:
        tensors.append(tensor)
        return tensor

    map_tensors(add, batch)
    return tensors


def crc(tensor: Tensor, checksum: int = 0) -> int:
    """Continue a CRC-32 with the bytes of a tensor."""
    for piece in pieces(tensor):
        checksum = zlib.crc32(as_integers(piece).cpu().numpy().tobytes(), checksum)
    return checksum
