"""Next-token prediction batches from a tokenized text corpus."""

from collections.abc import Iterator

import numpy as np
import torch

from gosgd.trainers.data.batch import Batch, to_device
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.text.token_sequences import NextTokenData, TokenArray


class TextData(NextTokenData):
    """Next-token prediction dataset built from raw text. Its test split may be shorter than the context length."""

    def _check_split(self, tokens: TokenArray, name: str) -> None:
        # Do not check ids against the vocabulary size: the tokenizer made them, and a scan would read the whole corpus.
        may_be_short = tokens is self._test and tokens.dtype != np.uint8 and len(tokens) > 1
        if not may_be_short:
            self._check_length(tokens, name)

    def _evaluation(
        self, tokens: TokenArray, most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]:
        if len(tokens) > self.shape[0]:
            yield from super()._evaluation(tokens, most, shard)
        elif shard.rank == 0:
            ids = torch.from_numpy(tokens[np.arange(len(tokens))].astype(np.int64))[None]
            yield to_device((ids[:, :-1], ids[:, 1:]), self.device)
