"""The digest tells training sets of one size apart, but not the random transforms of one set."""

import json

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import TensorDataset, random_split

from gosgd.trainers.data.sampling.samples import DatasetSource, TensorSource
from gosgd.trainers.data.text.conversations import ConversationData, Conversations
from gosgd.trainers.data.text.token_sequences import NextTokenConfig, NextTokenData
from gosgd.trainers.data.training_digest import digests_differ, training_digest

ROWS = torch.randn(100, 6, generator=torch.Generator().manual_seed(0))


class Mapped:
    def __init__(self, function):
        self.function = function

    def __len__(self):
        return 100

    def __getitem__(self, index):
        return self.function(index)


def order(rank):
    return torch.randperm(100, generator=torch.Generator().manual_seed(rank))


def with_own_generator(rank):
    generator = np.random.default_rng(rank)
    return Mapped(lambda index: (ROWS[index].flip(0) if generator.random() < 0.5 else ROWS[index], index))


def with_one_other_row(rank):
    rows = ROWS.clone()
    rows[37] += 3 * rank
    return TensorDataset(rows)


DIFFERENT = {
    "split": lambda rank: random_split(Mapped(lambda _: None), [80, 20], torch.Generator().manual_seed(rank))[0],
    "tensors": lambda rank: TensorDataset(ROWS[order(rank)[:80]]),
    "one_row": with_one_other_row,
    "texts": lambda rank: Mapped(lambda index: {"text": f"line {order(rank)[index]}"}),
    "tokens": lambda rank: Mapped(lambda index: {"input_ids": [5000, 7000, int(order(rank)[index])]}),
    "images": lambda rank: Mapped(lambda index: (Image.new("L", (4, 4), int(order(rank)[index])), 0)),
}
SAME = {
    "global_generator": lambda rank: Mapped(lambda index: ROWS[index] + torch.randn(6) + np.random.rand()),
    "own_generator": with_own_generator,
    "rounding": lambda rank: TensorDataset(ROWS * (1 + 1e-6 * rank)),
    "folders": lambda rank: Mapped(lambda index: (ROWS[index], f"/host{rank}/{index}.png")),
}


def differ(make, as_source=DatasetSource):
    digests = []
    for rank in 0, 1:
        torch.manual_seed(rank)
        digests.append(json.loads(json.dumps(training_digest(as_source(make(rank))))))
    return digests_differ(*digests)


@pytest.mark.parametrize("name", [*DIFFERENT, *SAME])
def test_digest_differs_only_for_other_samples(name):
    assert differ((DIFFERENT | SAME)[name]) == (name in DIFFERENT)


def test_samples_in_memory_are_compared():
    def as_source(rows):
        return TensorSource(rows, torch.zeros(100))

    assert differ(lambda rank: ROWS[order(rank)], as_source) and not differ(lambda _: ROWS, as_source)


def token_data(tokens):
    return NextTokenData(NextTokenConfig.model_construct(context=8), tokens, tokens, 50)


def chat_data(tokens):
    index = np.array([(start, 10, 5) for start in range(0, len(tokens), 10)])
    chats = Conversations(tokens, np.arange(len(tokens)) % 10 >= 5, index)
    return ConversationData(chats, chats, context=8, vocab_size=50, batch_size=2, test_tokens=80)


@pytest.mark.parametrize("length", [100, 200_000])
@pytest.mark.parametrize("make", [token_data, chat_data])
def test_texts_of_one_length_are_told_apart(make, length):
    tokens = np.random.default_rng(0).integers(50, size=length).astype(np.uint16)
    arrays = tokens, tokens.astype(np.uint32), np.roll(tokens, 10)
    own, same, other = (json.loads(json.dumps(make(one).training_digest())) for one in arrays)
    assert not digests_differ(own, same) and digests_differ(own, other)
