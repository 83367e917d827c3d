"""Consensus error, and its estimate from received messages."""

import random

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator, consensus_error


def test_the_error_is_the_squared_distance_from_the_mean_summed_over_workers():
    weights = torch.tensor([[0.0, 0.0], [2.0, 0.0], [1.0, 3.0]])
    assert consensus_error(weights) == pytest.approx((1 + 1) + (1 + 1) + (0 + 4))
    assert consensus_error(weights[:1]) == 0
    assert consensus_error(torch.ones(4, 1000)) == 0


class Largest(TorchDispatchMode):
    """Records the element count of the largest tensor that any operation returns."""

    elements = 0

    def __torch_dispatch__(self, function, types, arguments=(), options=None):
        found = function(*arguments, **(options or {}))
        if isinstance(found, torch.Tensor):
            self.elements = max(self.elements, found.numel())
        return found


def test_the_error_of_many_workers_needs_no_copy_of_all_their_weights():
    weights = [torch.full((100,), float(worker)) for worker in range(300)]
    with Largest() as largest:
        assert consensus_error(weights) == pytest.approx(100 * 300 * (300**2 - 1) / 12)
    assert largest.elements == 100


@pytest.mark.slow
@pytest.mark.parametrize("dimension", [100, 4096, 20_001, 100_000], ids=["all", "all blocks", "with a tail", "sampled"])
@pytest.mark.parametrize("workers", [2, 8])
def test_online_estimate_matches_true_error_on_random_weights(dimension, workers):
    """The estimator relies on E ||w_r - w_s||^2 = 2 epsilon / (M - 1), where epsilon is the consensus error.

    The weights differ in scale, so the estimate is correct only if the blocks are sampled without bias.
    """
    torch.manual_seed(dimension + workers)
    generator = random.Random(workers)
    scale = torch.linspace(0.1, 2.0, dimension)
    estimate = ConsensusErrorEstimator(decay=0.995, seed=3)
    truth = 0.0
    for turn in range(40):
        weights = torch.randn(workers, dimension) * scale
        truth += consensus_error(weights) / 40
        for _ in range(50):
            mine, theirs = generator.sample(range(workers), 2)
            estimate.observe(weights[mine], weights[theirs])
        assert turn or estimate.error(workers) is not None
    assert estimate.error(workers) == pytest.approx(truth, rel=0.1)


def test_there_is_no_estimate_before_the_first_message_or_without_peers():
    estimate = ConsensusErrorEstimator()
    assert estimate.error(4) is None
    estimate.observe(torch.zeros(10), torch.ones(10))
    assert estimate.error(4) == pytest.approx(10 * 3 / 2)
    assert estimate.error(1) is None


@pytest.mark.parametrize("gap", [1e-4, 10.0])
@pytest.mark.parametrize("dimension", [4096, 100_000])
def test_squares_of_float16_weights_neither_underflow_nor_overflow(dimension, gap):
    estimate, weights = ConsensusErrorEstimator(), torch.zeros(dimension, dtype=torch.float16)
    estimate.observe(weights, weights + gap)
    assert estimate.error(2) == pytest.approx(dimension * gap**2 / 2, rel=0.01)


def test_the_estimate_is_zero_at_a_consensus():
    estimate, weights = ConsensusErrorEstimator(), torch.randn(50_000)
    for _ in range(5):
        estimate.observe(weights, weights.clone())
    assert estimate.error(8) == 0


def test_online_estimate_tracks_changing_error():
    estimate, zeros = ConsensusErrorEstimator(), torch.zeros(100)
    for _ in range(60):
        estimate.observe(zeros, zeros + 1)
    for _ in range(60):
        estimate.observe(zeros, zeros + 0.1)
    assert estimate.error(2) == pytest.approx(0.5, rel=0.4)


def test_online_estimate_is_deterministic_given_seed():
    torch.manual_seed(0)
    mine, theirs = torch.randn(2, 100_000)

    def first(seed: int) -> float | None:
        estimate = ConsensusErrorEstimator(seed=seed)
        estimate.observe(mine, theirs)
        return estimate.error(2)

    assert first(1) == first(1) != first(2)
