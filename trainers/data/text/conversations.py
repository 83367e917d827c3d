"""Batches chat data for fine-tuning, with the loss restricted to the assistant's answers."""

import copy
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import torch

from gosgd.trainers.data.base import Batches, BatchWithPosition, Data
from gosgd.trainers.data.batch import IGNORE_INDEX, Batch, supports_pinned_memory, to_device
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.sampling.sample_order import SamplerSpec, sample_order
from gosgd.trainers.data.summary_line import pluralize
from gosgd.trainers.data.text.corpus.cache import Arrays
from gosgd.trainers.data.text.token_sequences import Tokens
from gosgd.trainers.data.training_digest import Digest, token_digest
from gosgd.utils.errors import UserError

_PAD_TO_MULTIPLE = 8
"""Sequence lengths are padded to a multiple of this value, which speeds up GPU matmuls."""


@dataclass(frozen=True)
class Conversations:
    """Tokenized conversations, concatenated into flat arrays."""

    tokens: Tokens
    answers: npt.NDArray[np.bool_]  # loss mask, True for the tokens of the assistant's answers
    index: npt.NDArray[np.int64]  # [N, 3]: each conversation's token offset, length and first answer position

    @classmethod
    def of(cls, arrays: Arrays) -> Conversations:
        """Build from the flat `tokens`, `answers` and `index` arrays that tokenization stores on disk."""
        return cls(arrays["tokens"], arrays["answers"], arrays["index"].reshape(-1, 3))

    def __len__(self) -> int:
        return len(self.index)

    def __getitem__(self, chosen: slice | npt.NDArray[np.bool_ | np.int64]) -> Conversations:
        return replace(self, index=self.index[chosen])

    @property
    def lengths(self) -> npt.NDArray[np.int64]:
        """Number of tokens in each conversation."""
        return self.index[:, 1]

    def answered_within(self, context: int) -> Conversations:
        """Return the conversations whose first answer starts within the first `context` tokens."""
        has_answer = self.index[:, 2] <= context
        return self if has_answer.all() else self[has_answer]

    def split(self, test_fraction: float, context: int) -> tuple[Conversations, Conversations]:
        """Split off the last conversations as a test set. Both sets get an answer that starts within `context`."""
        usable_ids = np.flatnonzero(self.index[:, 2] <= context)
        if len(usable_ids) < 2:
            raise UserError(
                f"got only {pluralize(len(usable_ids), 'conversation')} whose answer begins within data.context ="
                f" {context} tokens, too few to hold some out for testing; raise data.context"
            )

        def train_count(count: int) -> int:
            return max(1, count - max(1, round(test_fraction * count)))

        split_index = train_count(len(self))
        if not usable_ids[0] < split_index <= usable_ids[-1]:
            split_index = int(usable_ids[train_count(len(usable_ids))])
        return self[:split_index], self[split_index:]


class ConversationData(Data):
    """Chat dataset in which each conversation is truncated to `context` tokens and padded to its batch's length.

    Padding is on the right, so a causal model needs no attention mask.

    Args:
        test_tokens: approximate maximum number of tokens per evaluation.
        is_chat: True if the samples were rendered with a chat template, False for plain prompt-completion pairs.

    Attributes:
        sizes: the numbers of training and held-out conversations that are used.
        truncation_note: summary of how many conversations were truncated or skipped; empty if all fit into the context.

    Raises:
        UserError: a split has no answer that starts within the context.
    """

    task = "language_model"

    def __init__(
        self,
        train: Conversations,
        test: Conversations,
        *,
        context: int,
        vocab_size: int,
        batch_size: int,
        test_tokens: int,
        is_chat: bool = True,
    ) -> None:
        super().__init__((context,), vocab_size, batch_size=batch_size)
        self.is_chat = is_chat
        self._train = train.answered_within(context)
        self._test = test.answered_within(context)
        self._max_eval_tokens = test_tokens
        for conversations, name in ((self._train, "training"), (self._test, "held-out")):
            if not len(conversations):
                raise UserError(
                    f"got no {name} conversation whose answer begins within data.context = {context} tokens; raise"
                    " data.context"
                )
        self.sizes = len(self._train), len(self._test)
        total = len(train) + len(test)
        num_truncated = sum(int((split.lengths > context + 1).sum()) for split in (self._train, self._test))
        num_skipped = total - sum(self.sizes)
        self.truncation_note = ", ".join(
            f"{count:,} {outcome}" for count, outcome in ((num_truncated, "cut"), (num_skipped, "skipped")) if count
        )
        if self.truncation_note:
            outcome_note = (
                f" ({self.truncation_note} because no answer would be left)" if num_skipped else ", and are truncated"
            )
            self.warnings = [
                f"{num_truncated + num_skipped:,} of {total:,} conversations are longer than data.context = {context}"
                f" tokens{outcome_note}; raise it"
            ]

    def train_size(self) -> int:
        return len(self._train)

    def training_digest(self) -> Digest:
        train = self._train
        return token_digest(len(train), tokens=train.tokens, answers=train.answers, index=train.index)

    def subset(self, indices: npt.NDArray[np.int64]) -> ConversationData:
        data = copy.copy(self)
        data._train = self._train[indices]
        return data

    def _batches(self, reader: SamplerSpec) -> Batches:
        steps = sample_order(len(self._train), self.batch_size, reader).steps
        return Batches(self._iter_training_batches, reader, steps, self.batch_size, is_indexed=True)

    def _iter_training_batches(
        self, sampler_spec: SamplerSpec, first_epoch: int, first_position: int
    ) -> Iterator[BatchWithPosition]:
        order = sample_order(len(self._train), self.batch_size, sampler_spec)
        shuffled_epoch = -1
        for epoch, position in sampler_spec.positions(order.steps, first_epoch, first_position):
            if epoch != shuffled_epoch:
                shuffled_epoch = epoch
                indices = order.permutation(epoch)
            yield (epoch, position), self._make_batch(self._train, indices[order.batch(position)])

    def _evaluation(
        self, samples: Conversations, most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]:
        """Yield batches of evenly spaced conversations, limited to about `test_tokens` tokens in total."""
        mean_length = float(np.minimum(samples.lengths, self.shape[0]).mean())
        num_samples = min(len(samples), max(1, int(self._max_eval_tokens / mean_length)), most or len(samples))
        indices = np.linspace(0, len(samples) - 1, num_samples).round().astype(np.int64)[shard.of(num_samples)]
        for offset in range(0, len(indices), self.batch_size):
            yield self._make_batch(samples, indices[offset : offset + self.batch_size])

    def first_samples(self, count: int) -> Iterator[Batch]:
        """Yield the first `count` conversations for display, as unpadded `input_ids` and unshifted `labels`."""
        for start, length in self._train.index[:count, :2]:
            token_slice = slice(start, start + min(length, self.shape[0] + 1))
            tokens = self._train.tokens[token_slice].astype(np.int64)
            labels = np.where(self._train.answers[token_slice], tokens, IGNORE_INDEX)
            yield {"input_ids": torch.from_numpy(tokens)[None], "labels": torch.from_numpy(labels)[None]}

    def _make_batch(self, conversations: Conversations, indices: npt.NDArray[np.int64]) -> Batch:
        """Return padded input ids and next-token targets, int64 [batch, length], for the selected conversations."""
        (context,) = self.shape
        lengths = np.minimum(conversations.lengths[indices] - 1, context)
        padded_length = min(context, -(-int(lengths.max()) // _PAD_TO_MULTIPLE) * _PAD_TO_MULTIPLE)
        inputs = np.zeros((len(indices), padded_length), np.int64)
        targets = np.full((len(indices), padded_length), IGNORE_INDEX, np.int64)
        for row, (start, length) in enumerate(zip(conversations.index[indices, 0], lengths, strict=True)):
            tokens = conversations.tokens[start : start + length + 1].astype(np.int64)
            is_answer = conversations.answers[start + 1 : start + length + 1]
            inputs[row, :length] = tokens[:-1]
            targets[row, :length] = np.where(is_answer, tokens[1:], IGNORE_INDEX)
        batch = (torch.from_numpy(inputs), torch.from_numpy(targets))
        if supports_pinned_memory(self.device):
            batch = (batch[0].pin_memory(), batch[1].pin_memory())
        return to_device(batch, self.device)
