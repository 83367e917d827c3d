"""Sequences of tokens for next-token prediction, cut from a long array that may be memory-mapped."""

import copy
import math
import mmap
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import torch

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import Batches, BatchWithPosition, Data, SplitConfig
from gosgd.trainers.data.batch import Batch, supports_pinned_memory, to_device
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.sampling.sample_order import SampleOrder, SamplerSpec, sample_order
from gosgd.trainers.data.training_digest import Digest, token_digest
from gosgd.utils.errors import UserError

Tokens = npt.NDArray[Any]
"""Token ids, unsigned integers [N]."""

# Token arrays up to this size are scanned at startup for ids outside the vocabulary, which takes about 0.1 s.
MAX_BYTES_CHECKED = 2**30
# Maximum number of sequences shuffled at once, because the permutation takes 8 bytes per sequence.
_MAX_SHUFFLE_SIZE = 2**20
# Each epoch, the points at which the corpus is cut into sequences move by this fraction of the context length.
# The golden ratio spreads these offsets evenly over the epochs.
_EPOCH_SHIFT = (5**0.5 - 1) / 2


class TokenArray(Protocol):
    """The subset of the NumPy array interface that a one-dimensional array of token ids must support."""

    @property
    def dtype(self) -> np.dtype[Any]: ...

    @property
    def nbytes(self) -> int: ...

    def __len__(self) -> int: ...

    def __getitem__(self, positions: npt.NDArray[np.int64], /) -> Tokens: ...

    def max(self) -> Any: ...


class NextTokenConfig(SplitConfig):
    """Options of text and token files."""

    batch_size: int = Field(default=16, ge=1, description="batch size per worker, in sequences")
    context: int = Field(default=128, ge=1, description="sequence length in tokens")
    test_path: str | None = Field(
        default=None,
        min_length=1,
        description="path of the held-out data; null: the matching `val` file, such as val.bin next to train.bin, or"
        " else the last part of the training data",
    )
    test_fraction: float = Field(
        default=0.1, gt=0, lt=1, description="fraction of the tokens that is held out if there is no other file"
    )
    test_tokens: int = Field(
        default=65536, ge=1, description="number of held-out tokens per evaluation, taken as evenly spaced sequences"
    )


class NextTokenData(Data):
    """Next-token prediction dataset with shuffled training sequences and fixed held-out sequences.

    The token array is cut into sequences at different offsets in each epoch, so the same sequence rarely occurs twice.

    Args:
        train: training token ids. A uint8 array is treated as raw text bytes.

    Raises:
        UserError: a split is shorter than one sequence, or a token id is out of range.
    """

    task = "language_model"
    _subset_indices: npt.NDArray[np.int64] | None = None

    def __init__(self, config: NextTokenConfig, train: TokenArray, test: TokenArray, vocab_size: int) -> None:
        super().__init__((config.context,), vocab_size, batch_size=config.batch_size)
        self.bytes_per_token = 1.0 if train.dtype == np.uint8 else None
        self._train, self._test, self._max_eval_tokens = train, test, config.test_tokens
        for tokens, name in ((train, "for training"), (test, "held out")):
            self._check_split(tokens, name)

    def _check_split(self, tokens: TokenArray, name: str) -> None:
        self._check_length(tokens, name)
        if tokens.nbytes <= MAX_BYTES_CHECKED:
            self._check_token_range(tokens)

    def _check_length(self, tokens: TokenArray, split_name: str) -> None:
        (context,) = self.shape
        if len(tokens) <= context:
            raise UserError(
                f"got {len(tokens):,} tokens {split_name}, expected more than data.context = {context}; lower"
                " data.context, or use a longer text"
            )

    def train_size(self) -> int:
        return (len(self._train) - 1) // self.shape[0] if self._subset_indices is None else len(self._subset_indices)

    def training_digest(self) -> Digest:
        return token_digest(self.train_size(), tokens=self._train)

    def subset(self, indices: npt.NDArray[np.int64]) -> NextTokenData:
        """Return a copy with only the given sequences, cut at fixed offsets so that workers' shards never overlap."""
        data = copy.copy(self)
        data._subset_indices = indices if self._subset_indices is None else self._subset_indices[indices]
        return data

    def _batches(self, reader: SamplerSpec) -> Batches:
        order, num_chunks = self._chunked_order(reader)
        return Batches(self._iter_training_batches, reader, order.steps * num_chunks, self.batch_size, is_indexed=True)

    def _chunked_order(self, sampler_spec: SamplerSpec) -> tuple[SampleOrder, int]:
        """Return (sample order within a chunk, chunk count). A large corpus is shuffled in chunks to save memory."""
        num_sequences = self.train_size()
        num_chunks = -(-num_sequences // _MAX_SHUFFLE_SIZE)
        return sample_order(num_sequences // num_chunks, self.batch_size, sampler_spec), num_chunks

    def _iter_training_batches(self, reader: SamplerSpec, epoch: int, position: int) -> Iterator[BatchWithPosition]:
        """Yield training batches forever. An epoch reads n separately shuffled chunks, each of every n-th sequence."""
        order, num_chunks = self._chunked_order(reader)
        # With sharded sampling, a worker reads shard (rank + epoch * stride + chunk) % world_size of each chunk.
        # A stride coprime to the world size makes the worker cycle through all shards over the epochs.
        stride = next(stride for stride in count(num_chunks) if math.gcd(stride, reader.world_size) == 1)
        if reader.is_distributed:  # whose global batches do not depend on the world size
            stride = num_chunks
        (context,), current_shuffle_id = self.shape, -1
        for batch_position in reader.positions(order.steps * num_chunks, epoch, position):
            epoch, position = batch_position
            chunk, offset = divmod(position, order.steps)
            if (shuffle_id := epoch * stride + chunk) != current_shuffle_id:
                current_shuffle_id, indices = shuffle_id, order.permutation(shuffle_id)
                first_sequence = order.parts(epoch, num_chunks)[chunk]
            sequence_ids = indices[order.batch(offset)] * num_chunks + first_sequence
            if self._subset_indices is None:
                starts = sequence_ids * context + int(epoch * _EPOCH_SHIFT % 1 * context)
            else:
                starts = self._subset_indices[sequence_ids] * context
            yield (epoch, position), self._make_batch(self._train, starts % (len(self._train) - context))

    def _evaluation(
        self, tokens: TokenArray, most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]:
        """Yield batches of evenly spaced, non-overlapping sequences, with at most `test_tokens` tokens in total."""
        (context,) = self.shape
        num_sequences = max(1, min(len(tokens) - 1, self._max_eval_tokens) // context)
        num_sequences = min(num_sequences, most or num_sequences)
        starts = np.linspace(0, len(tokens) - 1 - context, num_sequences).astype(np.int64)[shard.of(num_sequences)]
        for offset in range(0, len(starts), self.batch_size):
            yield self._make_batch(tokens, starts[offset : offset + self.batch_size])

    def first_samples(self, count: int) -> Iterator[Batch]:
        """Yield the first `count` consecutive sequences of the training tokens, as batches of size 1."""
        (context,) = self.shape
        for start in range(0, len(self._train) - context, context)[:count]:
            yield self._make_batch(self._train, np.array([start]))

    def _make_batch(self, tokens: TokenArray, starts: npt.NDArray[np.int64]) -> Batch:
        """Return input ids and next-token targets, int64 [batch, context], for sequences at the offsets `starts`."""
        windows = tokens[starts[:, None] + np.arange(self.shape[0] + 1)]
        self._check_token_range(windows)
        inputs, targets = (torch.from_numpy(part.astype(np.int64)) for part in (windows[:, :-1], windows[:, 1:]))
        if supports_pinned_memory(self.device):
            inputs, targets = inputs.pin_memory(), targets.pin_memory()
        return to_device((inputs, targets), self.device)

    def _check_token_range(self, tokens: TokenArray) -> None:
        if (max_id := tokens.max()) >= self.classes:
            raise UserError(
                f"got token id {max_id}, expected ids below data.vocab_size = {self.classes}; raise data.vocab_size"
            )


def map_file(path: Path, dtype: npt.DTypeLike) -> Tokens:
    """Memory-map a non-empty file as a read-only array."""
    with path.open("rb") as file:
        memory_map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    if len(memory_map) > MAX_BYTES_CHECKED:
        memory_map.madvise(mmap.MADV_RANDOM)  # disable readahead, which would fetch 128 KiB for every sequence
    return np.frombuffer(memory_map, dtype)
