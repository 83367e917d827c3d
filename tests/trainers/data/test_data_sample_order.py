"""Random streams, sample order of epochs, stratified orders and splits."""

from itertools import islice

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gosgd.trainers.data.sampling.sample_order import SampleOrder, SamplerSpec, make_rng
from gosgd.trainers.data.sampling.stratified_split import stratified_order, stratified_split

labels = st.lists(st.integers(0, 4), min_size=1, max_size=80)


@settings(max_examples=60, deadline=None)
@given(st.integers(1, 6), st.integers(1, 40), st.integers(1, 5), st.integers(0, 2**40), st.integers(0, 3))
def test_epoch_shards_are_disjoint_equal_sized_and_drop_only_remainder(world, share, batch, seed, epoch):
    batch = min(batch, share)
    size = world * share + seed % world
    shares = [
        SampleOrder(size, batch, SamplerSpec(rank=rank, world_size=world, seed=seed, sampling="sharded")).permutation(
            epoch
        )
        for rank in range(world)
    ]
    drawn = np.concatenate(shares)
    assert len({len(one) for one in shares}) == 1
    assert len(set(drawn.tolist())) == len(drawn) == world * (share // batch) * batch
    assert drawn.min() >= 0 and drawn.max() < size


def test_shards_cover_dataset_when_evenly_divisible():
    shares = [
        SampleOrder(24, 3, SamplerSpec(rank=r, world_size=4, seed=5, sampling="sharded")).permutation(2)
        for r in range(4)
    ]
    assert sorted(np.concatenate(shares).tolist()) == list(range(24))


def test_shards_are_reshuffled_every_epoch():
    order = SampleOrder(24, 3, SamplerSpec(rank=1, world_size=4, seed=5, sampling="sharded"))
    assert set(order.permutation(0).tolist()) != set(order.permutation(1).tolist())


@pytest.mark.parametrize("epochs", [(5, 1), (15, 3), (6, 6, 3, 1), (25, 24, 12, 5)])
def test_workers_of_unequal_speed_use_all_parts_of_a_sharded_set_equally_often(epochs):
    used = np.zeros(240, int)
    for rank, passes in enumerate(epochs):
        order = SampleOrder(240, 4, SamplerSpec(rank=rank, world_size=len(epochs), seed=0, sampling="sharded"))
        for epoch in range(passes):
            used[order.permutation(epoch)] += 1
    assert used.sum() == sum(epochs) * 240 // len(epochs)
    assert used.max() - used.min() <= 1


def test_restarted_workers_do_not_begin_with_the_same_samples_of_a_sharded_set():
    lives = [
        SampleOrder(2400, 4, SamplerSpec(0, 2, seed=0, incarnation=life, sampling="sharded")) for life in range(10)
    ]
    assert len(set(np.concatenate([order.permutation(0)[:100] for order in lives]).tolist())) > 500


@settings(max_examples=60, deadline=None)
@given(st.integers(1, 60), st.integers(1, 10), st.integers(0, 2**40), st.integers(0, 5))
def test_independent_sampling_epoch_has_no_duplicate_samples(size, batch, seed, epoch):
    batch = min(batch, size)
    order = SampleOrder(size, batch, SamplerSpec(rank=1, world_size=3, seed=seed))
    drawn = order.permutation(epoch).tolist()
    assert len(set(drawn)) == len(drawn) == order.steps * batch > size - batch


@pytest.mark.parametrize("sampling", ["independent", "sharded"])
def test_balanced_batches_have_the_class_proportions_of_the_set(sampling):
    labels = np.repeat([0, 1, 2, 3], [100, 100, 100, 300])
    orders = [
        SampleOrder(600, 12, SamplerSpec(rank=0, world_size=2, seed=3, sampling=sampling), given).permutation(1)
        for given in (labels, None)
    ]
    assert sorted(orders[0]) == sorted(orders[1]) and not np.array_equal(*orders)
    counts = np.array([np.bincount(labels[batch], minlength=4) for batch in orders[0].reshape(-1, 12)])
    assert np.abs(counts - [2, 2, 2, 6]).max() <= 1


def test_shuffle_order_differs_per_rank_restart_epoch_and_seed():
    permutations = {
        tuple(
            SampleOrder(50, 5, SamplerSpec(rank=rank, world_size=4, seed=seed, incarnation=life))
            .permutation(epoch)
            .tolist()
        )
        for seed in range(3)
        for rank in range(4)
        for life in range(3)
        for epoch in range(4)
    }
    assert len(permutations) == 3 * 4 * 3 * 4


def test_augmentation_and_shuffling_use_separate_rng_streams():
    order = SampleOrder(50, 5, SamplerSpec(rank=0, world_size=1, seed=0))
    assert order.augmentation_rng(0).integers(2**60) != order.loading_seed(0, 0) != make_rng(0, 0).integers(2**60)


def test_batch_positions_roll_over_to_next_epoch():
    order = SampleOrder(11, 3, SamplerSpec(rank=0, world_size=1, seed=7))
    assert list(islice(SamplerSpec(0, 1, 0).positions(order.steps, 0, 2), 3)) == [(0, 2), (1, 0), (1, 1)]


@pytest.mark.parametrize(
    ("size", "batch", "world", "sampling", "parts"),
    [
        (10, 16, 4, "independent", ["10 training samples", "batch of 16", "to 10 or less"]),
        (100, 16, 8, "sharded", ["12 training samples", "(100 over 8 workers)", "batch of 16", "to 12 or less"]),
        (3, 1, 8, "sharded", ["3 training samples for 8 workers"]),
        (10, 2, 2, "shared", ["'shared'", "'independent' or 'sharded'"]),
    ],
)
def test_too_small_dataset_is_rejected_with_sizes_in_message(size, batch, world, sampling, parts):
    with pytest.raises(ValueError) as caught:
        SampleOrder(size, batch, SamplerSpec(rank=0, world_size=world, seed=0, sampling=sampling))
    assert all(part in str(caught.value) for part in parts)


@settings(max_examples=80, deadline=None)
@given(labels, st.integers(0, 80), st.integers(0, 80))
def test_stratified_subsets_are_nested_and_class_balanced(labels, first, second):
    order = stratified_order(labels)
    assert sorted(order.tolist()) == list(range(len(labels)))
    small, large = (order[: min(count, len(labels))] for count in sorted((first, second)))
    assert set(small.tolist()) <= set(large.tolist())
    available = np.bincount(labels, minlength=5)
    taken = np.bincount(np.asarray(labels)[large], minlength=5)
    unfinished = taken[taken < available]
    if len(unfinished):
        assert unfinished.max() - unfinished.min() <= 1 and taken.max() >= unfinished.max()


def test_stratified_subset_has_equal_count_per_class():
    labels = np.random.RandomState(1).randint(0, 10, 2000)
    assert np.bincount(labels[stratified_order(labels)[:250]]).tolist() == [25] * 10


def test_stratified_order_matches_golden_values():
    assert stratified_order([0, 1, 0, 1, 2, 2, 0]).tolist() == [6, 1, 5, 2, 3, 4, 0]


@settings(max_examples=80, deadline=None)
@given(labels, st.floats(0, 1))
def test_a_stratified_split_is_exact_and_proportional(labels, fraction):
    size = round(fraction * len(labels))
    train, test = stratified_split(labels, size, seed=3)
    assert len(test) == size and sorted([*train.tolist(), *test.tolist()]) == list(range(len(labels)))
    held_out = np.bincount(np.asarray(labels)[test], minlength=5)
    exact = np.bincount(labels, minlength=5) * size / len(labels)
    assert (np.abs(held_out - exact) <= 1 + 1e-9).all()
