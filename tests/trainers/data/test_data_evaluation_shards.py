"""The shards of an evaluation contain exactly the samples of an unsharded one."""

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from gosgd.configs import load
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.sampling.evaluation_shard import EvaluationShard


def loaders(in_order=True):
    samples = TensorDataset(torch.arange(23.0)[:, None], torch.arange(23) % 2)
    weighted = DataLoader(samples, 4, sampler=WeightedRandomSampler([1.0] * 23, 23))
    return weighted, DataLoader(samples, 4) if in_order else weighted


def build(data):
    return datasets.build(load("digits", [f"data={data}"], RunConfig).config.data)


def inputs(batches):
    return [sample.tolist() for samples, _ in batches for sample in samples]


@pytest.mark.parametrize(
    "section",
    [
        "{name: digits, eval_batch_size: 50}",
        f"{{name: text, path: '{__file__}', context: 4, batch_size: 3}}",
        f"{{name: '{__name__}:loaders', classes: 2}}",
    ],
    ids=["images", "text", "loader"],
)
def test_every_test_sample_is_in_exactly_one_shard(section):
    data = build(section)
    assert data.test_size()
    for most in (None, 2, 13):
        for workers in (2, 7, 64):
            shards = [inputs(data.test_batches(most, EvaluationShard(rank, workers))) for rank in range(workers)]
            assert [sample for shard in shards for sample in shard] == inputs(data.test_batches(most))
            assert max(map(len, shards)) - min(map(len, shards)) <= 4


def test_a_loader_with_a_custom_sampler_cannot_be_sharded():
    assert build(f"{{name: '{__name__}:loaders', classes: 2, in_order: false}}").test_size() is None
