"""Peer selection: choosing the receiver of a gossip message."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.methods.gosgd.peer_selection import CHOOSERS, check_peers, chooser, exponential, ring, uniform


@pytest.mark.parametrize("name", sorted(CHOOSERS))
def test_choose_returns_none_without_peers(name):
    assert CHOOSERS[name]([], 0, 0, random.Random(0)) is None


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(CHOOSERS))
@given(st.sets(st.integers(1, 40), min_size=1), st.integers(0, 1000), st.integers(0, 99))
def test_chosen_peer_is_among_candidate_ranks(name, ranks, sent, seed):
    assert CHOOSERS[name](sorted(ranks), 0, sent, random.Random(seed)) in ranks


def test_uniform_chooses_each_rank_equally_often():
    generator = random.Random(0)
    counts = Counter(uniform([0, 1, 3, 5], 2, 0, generator) for _ in range(40_000))
    assert sorted(counts) == [0, 1, 3, 5]
    assert all(abs(count - 10_000) < 400 for count in counts.values()), "4.6 standard deviations"


@pytest.mark.parametrize(("rank", "to"), [(0, 1), (1, 4), (4, 0), (2, 4)])
def test_ring_chooses_the_next_living_rank(rank, to):
    assert ring(sorted({4, 1, 0} - {rank}), rank, 7, random.Random(0)) == to


def test_ring_visits_every_rank():
    rank, seen = 0, []
    for _ in range(5):
        rank = ring(sorted(set(range(5)) - {rank}), rank, 0, random.Random(0))
        seen.append(rank)
    assert seen == [1, 2, 3, 4, 0]


def test_exponential_cycles_through_power_of_two_distances():
    offered = sorted(set(range(8)) - {6})
    assert [exponential(offered, 6, sent, random.Random(0)) for sent in range(6)] == [7, 0, 2, 7, 0, 2]


@pytest.mark.parametrize("workers", [2, 3, 5, 8, 13])
def test_exponential_reaches_all_ranks_in_log2_rounds(workers):
    """After every worker has sent one message at each power-of-two distance, worker 0's data has reached all."""
    rounds = (workers - 1).bit_length()
    informed = {0}
    for sent in range(rounds):
        informed |= {
            exponential(sorted(set(range(workers)) - {rank}), rank, sent, random.Random(0)) for rank in informed
        }
    assert informed == set(range(workers))


def lowest(ranks, rank, sent, generator):
    """Choose the lowest rank, as an example of a custom peer selection function."""
    return ranks[0]


def stubborn(ranks, rank, sent, generator):
    return 99


def test_custom_selector_is_accepted_as_callable_or_import_path():
    assert chooser(lowest)([2, 5], 1, 0, random.Random(0)) == 2
    assert chooser(f"{__name__}:lowest")([2, 5], 1, 0, random.Random(0)) == 2


def test_custom_selector_returning_non_candidate_rank_raises():
    with pytest.raises(ValueError, match=r"got 99, expected None or one of the given ranks \[2, 5\]"):
        chooser(stubborn)([2, 5], 1, 0, random.Random(0))


@pytest.mark.parametrize(
    ("peers", "complaint"),
    [
        ("unifrom", r"got 'unifrom', expected one of uniform, ring, .* did you mean 'uniform'"),
        ("nowhere:choose", "cannot import 'nowhere'"),
        (f"{__name__}:pytest", "is a module, expected a function"),
        (lambda ranks: None, "too many positional arguments"),
    ],
)
def test_invalid_peers_option_is_rejected(peers, complaint):
    with pytest.raises(ValueError, match=complaint):
        chooser(check_peers(peers))
