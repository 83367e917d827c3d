"""`data.partition`: which samples each worker gets."""

import os
from itertools import islice

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset, TensorDataset

from gosgd.configs import load
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.sampling.partitions import ClassesConfig, DirichletConfig, IidConfig, partition_indices
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.data.shards import shard_batches
from gosgd.trainers.data.text.conversations import ConversationData, Conversations
from gosgd.trainers.local_step.components import training_batches
from gosgd.trainers.local_step.task_batches import step_count

LABELS = np.arange(2000) % 10


def class_counts(config, workers, labels=LABELS, seed=0):
    shards = partition_indices(config, len(labels), labels, workers, seed)
    assert sorted(np.concatenate(shards)) == list(range(len(labels)))
    return np.array([np.bincount(labels[shard], minlength=labels.max() + 1) for shard in shards])


def batches_of(*overrides, workers=3, generation=0):
    run = load("digits", list(overrides), RunConfig).config
    data = datasets.build(run.data, workers=workers)
    return run, [training_batches(run, data, WorkerId(rank, generation), workers) for rank in range(workers)]


def seen(batches):
    return {value for inputs, _ in islice(batches, 60) for value in inputs.flatten().tolist()}


def custom(function, partition, more=""):
    return f"data={{name: '{__name__}:{function}', classes: 3, batch_size: 8, partition: {partition}, {more}}}"


def single():
    return TensorDataset(torch.arange(60.0)[:, None], torch.arange(60) % 3)


def numbers():
    return single(), single()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(single())


def stream():
    assert os.environ.get("WORLD_SIZE", "3") == "3"
    return Stream(), single()


def with_parameter(partition):
    return TensorDataset(*single()[:partition]), single()


def given(labels, workers, generator, shards):
    return shards


def listed(shards):
    return custom("numbers", f"{{name: '{__name__}:given', shards: {shards}}}")


@pytest.mark.parametrize("alpha", [1e-6, 0.1, 1.0, 100.0])
def test_dirichlet_class_fractions_have_theoretical_variance(alpha):
    fractions = class_counts(DirichletConfig(alpha=alpha), 8, np.arange(150_000) % 300) / 500
    assert fractions.var() == pytest.approx(7 / 64 / (8 * alpha + 1), rel=0.1)


def test_dirichlet_partition_resamples_until_shards_reach_min_samples():
    assert class_counts(DirichletConfig(alpha=0.1, min_samples=25), 16).sum(1).min() >= 25


@pytest.mark.parametrize(("workers", "per_worker"), [(5, 2), (4, 3), (16, 2), (64, 1), (1, 10)])
def test_each_worker_gets_configured_number_of_classes(workers, per_worker):
    counts = class_counts(ClassesConfig(per_worker=per_worker), workers)
    assert set((counts > 0).sum(1)) == {per_worker}
    assert np.ptp((counts > 0).sum(0)) <= 1


def test_partition_uses_run_seed_unless_partition_seed_is_set():
    first, second = (class_counts(IidConfig(), 3, seed=seed) for seed in (0, 1))
    assert first.sum(1).tolist() == [667, 667, 666]
    assert not np.array_equal(first, second)
    assert np.array_equal(class_counts(IidConfig(seed=0), 3, seed=1), first)


@pytest.mark.parametrize("partition", ["{name: iid}", "{name: dirichlet, alpha: 1}", "{name: classes, per_worker: 1}"])
def test_a_worker_keeps_its_shard_over_epochs_restarts_and_batch_sizes(partition):
    run, streams = batches_of(custom("numbers", partition), "train.epochs=4", "train.sampling=sharded")
    shards = [seen(batches) for batches in streams]
    assert sorted(value for shard in shards for value in shard) == list(range(60))
    assert {step_count(run, batches) for batches in streams} == {4 * 60 / (3 * 8)}
    _, restarted = batches_of(custom("numbers", partition), "data.batch_size=5", generation=2)
    assert [seen(batches) for batches in restarted] == shards


def test_a_shard_that_is_smaller_than_a_batch_is_repeated():
    _, streams = batches_of(listed([[0], [1, 2, 3], [3, 4]]))
    assert [len(next(batches)[1]) for batches in streams] == [8, 8, 8]
    assert [seen(batches) for batches in streams] == [{0}, {1, 2, 3}, {3, 4}]


def test_class_balanced_batches_use_only_classes_of_worker_shard():
    _, streams = batches_of("data.partition={name: classes, per_worker: 2}", "data.balanced=true", workers=5)
    assert sorted(label for batches in streams for label in set(next(batches)[1].tolist())) == list(range(10))


def test_token_shards_are_disjoint_across_workers(tmp_path):
    np.save(tmp_path / "ids.npy", np.arange(268, dtype=np.uint16))
    _, streams = batches_of(f"data={{name: tokens, path: {tmp_path}/ids.npy, context: 4, partition: {{name: iid}}}}")
    assert sorted(token for batches in streams for token in seen(batches)) == list(range(240))


def test_each_conversation_belongs_to_one_worker():
    index = np.array([[9 * number, 9, 1] for number in range(12)])
    chats = Conversations(np.arange(108) // 9, np.ones(108, bool), index)
    data = ConversationData(chats, chats, context=8, vocab_size=12, batch_size=2, test_tokens=8)
    shards = [seen(shard_batches(data, IidConfig(), SamplerSpec(rank, 3, 0))) for rank in range(3)]
    assert sorted(number for shard in shards for number in shard) == list(range(12))


def test_per_worker_iterable_dataset_is_not_sharded_again():
    _, streams = batches_of(custom("stream", "{name: own}"))
    assert next(streams[1])[0].flatten().tolist() == list(range(8))
    assert "RANK" not in os.environ


def test_partition_argument_is_forwarded_to_custom_data_factory():
    _, streams = batches_of(custom("with_parameter", 9))
    assert seen(streams[0]) == set(range(9))


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["data.partition.name=iid", "exchange.method=balanced_sync"], "any worker may compute any sample"),
        (["data.partition.name=own"], "own for a built-in data set"),
        (["data.partition.name=dirichlet"], "alpha"),
        (["data.partition.name=dirichle"], "expected one of classes, dirichlet"),
        (["data.partition={name: classes, per_worker: 3}"], "per_worker 3, expected 4 to 10"),
        (["data.partition={name: dirichlet, alpha: 1, min_samples: 500}"], "at least 500 of the 1,437"),
        (["data.partition.name=iid", "data.train_samples=2"], "worker 2 none of the 2 samples"),
        ([f"data={{name: text, path: {__file__}, partition: {{name: dirichlet, alpha: 1}}}}"], "without known classes"),
        ([custom("numbers", "{name: dirichlet, alpha: 0}")], "partition.alpha"),
        ([custom("stream", "{name: iid}")], "needs a data set with random access"),
        ([custom("single", "{name: own}")], r"expected a pair \(train, test\)"),
        ([custom("numbers", "{name: own}", "held_out: validation")], "only its own shard"),
        ([listed([[0], [1]])], "got 2 shards"),
        ([listed([[0], [-1], [2]])], "integers from 0 to 59"),
    ],
)
def test_infeasible_partition_is_rejected(overrides, message):
    with pytest.raises(ValueError, match=message):
        batches_of(*overrides)
