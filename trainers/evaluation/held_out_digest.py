"""Hashes the evaluation data, so that best-model selection never compares scores measured on different data."""

import hashlib
import json
import math
import zlib

from torch import Tensor

from gosgd.configs import Custom
from gosgd.gossip.weights.tensor_pieces import as_integers, iter_chunks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import tensors_of
from gosgd.trainers.torch_settings.rng_state import temporary_seed

_MAX_HASHED_ELEMENTS = 2**26
"""Maximum number of input elements to hash. Decoding all images of a large test set would take minutes."""


def held_out_digest(run: RunConfig, data: Data) -> str:
    """Hash the evaluation samples and, for a custom task, its options, because they affect the metrics."""
    checksums = sample_checksums(data, run.run.eval_samples)
    task_options = run.task.model_dump(mode="json") if isinstance(run.task, Custom) else None
    return hashlib.sha256(json.dumps([checksums, task_options], sort_keys=True).encode()).hexdigest()[:16]


def sample_checksums(data: Data, samples: int | None = None) -> dict[int, int]:
    """Return one running checksum per batch field, such as inputs and targets, independent of the batch size."""
    max_samples = max(1, _MAX_HASHED_ELEMENTS // math.prod(data.shape))
    checksums: dict[int, int] = {}
    with temporary_seed(0, data.device):
        for batch in data.test_batches(min(max_samples, samples or max_samples)):
            for index, tensor in enumerate(tensors_of(batch)):
                checksums[index] = tensor_crc32(tensor, checksums.get(index, 0))
    return checksums


def tensor_crc32(tensor: Tensor, checksum: int = 0) -> int:
    """Update a running CRC-32 with a tensor's bytes."""
    for chunk in iter_chunks(tensor):
        checksum = zlib.crc32(as_integers(chunk).cpu().numpy().tobytes(), checksum)
    return checksum
