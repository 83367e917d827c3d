"""Sequences of tokens for next-token prediction, cut from a long array that may be memory-mapped."""

from __future__ import annotations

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
from gosgd.trainers.data.base import Batches, Data, LocatedBatch, SplitConfig
from gosgd.trainers.data.batch import Batch, pinned_for, to_device
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.sampling.sample_order import Order, Reader
from gosgd.utils.errors import UserError

Tokens = npt.NDArray[Any]
"""Token ids, unsigned integers [N]."""

# Largest array of which all token ids are checked at the start, which takes a tenth of a second.
MOST_BYTES_CHECKED = 2**30
# Number of sequences that are shuffled at once; their order takes 8 bytes each.
_MOST_SHUFFLED = 2**20
# The shift between epochs, as a share of the context: multiples of the golden ratio are spread evenly.
_SHIFT = (5**0.5 - 1) / 2


class TokenArray(Protocol):
    """Token ids [N] in a NumPy array, or in an object with this part of its interface."""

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
    """Training sequences in random order, and fixed held-out sequences; the target of a token is the next token.

    In each epoch the training tokens are cut at other positions, so that a sequence rarely occurs twice.

    Args:
        train: training tokens; those of 8 bits are the bytes of a text.

    Raises:
        UserError: a part is shorter than a sequence, or a token id is too large.
    """

    task = "language_model"
    _subset: npt.NDArray[np.int64] | None = None

    def __init__(self, config: NextTokenConfig, train: TokenArray, test: TokenArray, vocab_size: int) -> None:
        super().__init__((config.context,), vocab_size, batch_size=config.batch_size)
        self.bytes_per_token = 1.0 if train.dtype == np.uint8 else None
        self._train, self._test, self._test_tokens = train, test, config.test_tokens
        for tokens, name in ((train, "for training"), (test, "held out")):
            self._check_part(tokens, name)

    def _check_part(self, tokens: TokenArray, name: str) -> None:
        self._check_length(tokens, name)
        if tokens.nbytes <= MOST_BYTES_CHECKED:
            self._check(tokens)

    def _check_length(self, tokens: TokenArray, name: str) -> None:
        (context,) = self.shape
        if len(tokens) <= context:
            raise UserError(
                f"got {len(tokens):,} tokens {name}, expected more than data.context = {context}; lower data.context,"
                " or use a longer text"
            )

    def train_size(self) -> int:
        return (len(self._train) - 1) // self.shape[0] if self._subset is None else len(self._subset)

    def subset(self, indices: npt.NDArray[np.int64]) -> NextTokenData:
        """Some sequences of the first epoch. Later epochs do not shift them, which would reach into other shards."""
        data = copy.copy(self)
        data._subset = indices if self._subset is None else self._subset[indices]
        return data

    def _batches(self, reader: Reader) -> Batches:
        order, parts = self._order(reader)
        return Batches(self._training, reader, order.steps * parts, self.batch_size)

    def _order(self, reader: Reader) -> tuple[Order, int]:
        """Order of the sequences in a part of an epoch, and number of parts."""
        sequences = self.train_size()
        parts = -(-sequences // _MOST_SHUFFLED)
        return Order(sequences // parts, self.batch_size, reader), parts

    def _training(self, reader: Reader, epoch: int, position: int) -> Iterator[LocatedBatch]:
        """An epoch has several parts, each with every `parts`-th sequence, and each part is shuffled by itself."""
        order, parts = self._order(reader)
        # Without a common divisor of the stride and the number of workers, a worker has another shard of each part in
        # every epoch.
        stride = next(stride for stride in count(parts) if math.gcd(stride, reader.world_size) == 1)
        (context,), size, steps = self.shape, self.batch_size, order.steps * parts
        shuffled = -1
        for batch in count(epoch * steps + position):
            epoch, position = divmod(batch, steps)
            part, at = divmod(position, order.steps)
            if (number := epoch * stride + part) != shuffled:
                shuffled, indices = number, order.permutation(number)
                first = order.parts(epoch, parts)[part]
            sequences = indices[at * size : (at + 1) * size] * parts + first
            if self._subset is None:
                starts = sequences * context + int(epoch * _SHIFT % 1 * context)
            else:
                starts = self._subset[sequences] * context
            yield (epoch, position), self._batch(self._train, starts % (len(self._train) - context))

    def _evaluation(
        self, tokens: TokenArray, most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]:
        """At most `test_tokens` tokens in sequences at even distances, which do not overlap."""
        (context,) = self.shape
        sequences = max(1, min(len(tokens) - 1, self._test_tokens) // context)
        sequences = min(sequences, most or sequences)
        starts = np.linspace(0, len(tokens) - 1 - context, sequences).astype(np.int64)[shard.of(sequences)]
        for at in range(0, len(starts), self.batch_size):
            yield self._batch(tokens, starts[at : at + self.batch_size])

    def first_samples(self, count: int) -> Iterator[Batch]:
        """The first sequences as the first epoch cuts them."""
        (context,) = self.shape
        for start in range(0, len(self._train) - context, context)[:count]:
            yield self._batch(self._train, np.array([start]))

    def _batch(self, tokens: TokenArray, starts: npt.NDArray[np.int64]) -> Batch:
        """Inputs and targets, int64 [B, context], of the sequences that begin at `starts` [B]."""
        found = tokens[starts[:, None] + np.arange(self.shape[0] + 1)]
        self._check(found)
        inputs, targets = (torch.from_numpy(part.astype(np.int64)) for part in (found[:, :-1], found[:, 1:]))
        if pinned_for(self.device):
            inputs, targets = inputs.pin_memory(), targets.pin_memory()
        return to_device((inputs, targets), self.device)

    def _check(self, tokens: TokenArray) -> None:
        if (largest := tokens.max()) >= self.classes:
            raise UserError(
                f"got token id {largest}, expected ids below data.vocab_size = {self.classes}; raise data.vocab_size"
            )


def map_file(path: Path, dtype: npt.DTypeLike) -> Tokens:
    """Map a file into memory; it must not be empty."""
    with path.open("rb") as file:
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    if len(mapped) > MOST_BYTES_CHECKED:
        mapped.madvise(mmap.MADV_RANDOM)  # otherwise each sequence reads 128 KiB of the disk
    return np.frombuffer(mapped, dtype)
