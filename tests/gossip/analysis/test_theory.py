"""Simulated means match closed forms and exact recursions within 3 standard errors, under both clocks."""

import math

import numpy as np
import pytest
from support.constant_weight import ConstantWeightConfig

from gosgd.gossip import communication_matrices
from gosgd.gossip.analysis import expected_error
from gosgd.gossip.analysis.simulator import ConsensusSimConfig, compare, simulate
from gosgd.gossip.methods.downpour import DownpourConfig
from gosgd.gossip.methods.easgd import EASGDConfig
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.none import NoneConfig
from gosgd.gossip.methods.persyn import PerSynConfig
from gosgd.launch.experiments.consensus.cases import PairwiseConfig

M, D = 5, 24
EXACT = [
    NoneConfig(),
    PerSynConfig(tau=3),
    PerSynConfig(rho=0.4),
    EASGDConfig(tau=3),
    EASGDConfig(alpha=0.25, tau=2, order="before_gradient"),
    EASGDConfig(alpha=0.3, tau=1, mode="async"),
    EASGDConfig(alpha=0.3, tau=1, mode="async", order="before_gradient"),
    DownpourConfig(n_fetch=1, n_push=1),
    PairwiseConfig(rho=0.4),
    ConstantWeightConfig(rho=0.4, weight=0.3),
]
EXACT_IN_ROUNDS = [EASGDConfig(alpha=0.3, tau=3, mode="async"), DownpourConfig(n_fetch=3, n_push=2)]


@pytest.mark.slow
@pytest.mark.parametrize("clock", ["round", "tick"])
def test_simulated_mean_consensus_error_matches_theory(clock):
    configs = EXACT + (EXACT_IN_ROUNDS if clock == "round" else [])
    # Check early and late steps, with and without an exchange. The last two are in different phases of every period.
    steps = [1, 2, 3, 7, 30, 59, 60] if clock == "round" else [1, 2, 15, 60, 149, 150]
    world = ConsensusSimConfig(M, D, steps[-1], clock=clock, variance=2.0, repeats=200, seed=5)
    for config, result in zip(configs, compare(configs, world, steps), strict=True):
        expected = expected_error.expected_error_curve(config, M, D, steps[-1], clock, variance=2.0)
        assert expected is not None
        for step, mean, sem in zip(steps, result.mean, result.sem, strict=True):
            exact = expected[step - 1]
            assert abs(mean - exact) <= 3 * sem + 1e-6 * D, (config, step, mean, exact, sem)


def messages(config, workers):
    return communication_matrices.messages(config.exchanges(workers), workers)


def persyn_variance(since, clock, variance):
    """Return the variance of PerSyn's consensus error, s = `since` steps after a synchronization.

    With the `round` clock, it is 2 (M - 1) D sigma^4 s^2. With the `tick` clock, the workers' step counts n_m are
    multinomial, and it is 2 D sigma^4 E tr((P N)^2) with N = diag(n) and P = I - 1 1^T / M. The expected trace is
    (1 - 2/M) (s (1 - 1/M) + s^2 / M) + s^2 / M^2.
    """
    s = since
    trace = (M - 1) * s * s if clock == "round" else (1 - 2 / M) * (s * (1 - 1 / M) + s * s / M) + s * s / (M * M)
    return 2 * D * variance**2 * trace


@pytest.mark.parametrize("clock", ["round", "tick"])
def test_local_sgd_matches_closed_form_variance_of_consensus_error_between_syncs(clock):
    since, repeats = (4, 4000) if clock == "round" else (4 * M, 2000)
    world = ConsensusSimConfig(M, D, since, clock=clock, variance=2.0, repeats=repeats, seed=6)
    errors = simulate(PerSynConfig(tau=5), world, [since]).errors[:, 0]
    expected = persyn_variance(since, clock, variance=2.0)
    spread = (errors - errors.mean()) ** 2
    assert abs(spread.mean() - expected) <= 3 * spread.std() / math.sqrt(repeats)


def test_gossip_with_fixed_mixing_weight_matches_analytic_consensus_error():
    """Compare with the recursion for the expected consensus error V, where a is the mixing weight.

    V' = V1 + rho [-2 a V1 + (1 - 1/M) a^2 (M x2 + V1)] / (M - 1), V1 = V + 1 - 1/M, x2 = V/M + (1 - 1/M)^2.
    """
    rho, a = 0.4, 0.3
    found = expected_error.expected_error_curve(ConstantWeightConfig(rho=rho, weight=a), M, 1, 200, "tick")
    v = 0.0
    for step in range(200):
        v1, x2 = v + 1 - 1 / M, v / M + (1 - 1 / M) ** 2
        v = v1 + rho * (-2 * a * v1 + (1 - 1 / M) * a * a * (M * x2 + v1)) / (M - 1)
        assert found[step] == pytest.approx(v)


def test_pairwise_gossip_error_matches_analytic_recursion():
    """Averaging workers i and j lowers the consensus error V by ||w_i - w_j||^2 / 2.

    In expectation, V' = V + 1 - 1/M - rho (V / (M - 1) + 1/2).
    """
    rho, v = 0.4, 0.0
    found = expected_error.expected_error_curve(PairwiseConfig(rho=rho), M, 1, 200, "tick")
    for step in range(200):
        v = v + 1 - 1 / M - rho * (v / (M - 1) + 0.5)
        assert found[step] == pytest.approx(v)


@pytest.mark.parametrize("order", ["after_step", "before_gradient"])
def test_easgd_matches_covariance_recursion_for_consensus_error(order):
    """The covariance C of the weights becomes K (C + Q) K^T or K C K^T + Q, depending on `order`.

    K is the mixing matrix, and Q is the covariance of the workers' updates.
    """
    config = EASGDConfig(alpha=0.2, tau=2, order=order)
    k, update = communication_matrices.first_exchange(config.exchanges(M), M)[1], np.diag([0.0, *[1.0] * M])
    mean = np.eye(M) - 1 / M
    covariance = np.zeros((M + 1, M + 1))
    found = expected_error.expected_error_curve(config, M, 1, 40)
    for step in range(40):
        moves = (step + 1) % 2 == 0
        if moves and order == "before_gradient":
            covariance = k @ covariance @ k.T
        covariance = covariance + update
        if moves and order == "after_step":
            covariance = k @ covariance @ k.T
        assert found[step] == pytest.approx(np.trace(mean @ covariance[1:, 1:]))


def test_stationary_consensus_error_matches_closed_form():
    # An exchange shrinks the disagreement by 1 - alpha, so the stationary variance u of each of the M - 1 eigenmodes
    # satisfies u = (1 - alpha)^2 (u + 1).
    shrunk = 0.8**2
    level = expected_error.steady_state_error(EASGDConfig(alpha=0.2, tau=1), M)
    assert level.value == pytest.approx((M - 1) * shrunk / (1 - shrunk)) and level.sem is None
    slow = expected_error.steady_state_error(EASGDConfig(alpha=1e-5, tau=1), M)
    assert slow.value == pytest.approx((M - 1) / (1 / (1 - 1e-5) ** 2 - 1), rel=1e-6), "it is not infinite"
    assert expected_error.steady_state_error(PerSynConfig(tau=10), M).value == pytest.approx((M - 1) * 4.5)
    assert expected_error.steady_state_error(PerSynConfig(rho=0.4), 8).value == pytest.approx(5.6)
    assert expected_error.steady_state_error(PerSynConfig(tau=1_000_000), M) is None
    assert expected_error.steady_state_error(FullySyncConfig(), M).value == 0.0
    assert expected_error.steady_state_error(NoneConfig(), M).value == math.inf
    assert expected_error.steady_state_error(GoSGDConfig(rho=0.0), M).value == math.inf
    assert expected_error.steady_state_error(GoSGDConfig(rho=0.5), 1).value == 0.0
    assert expected_error.steady_state_error(GoSGDConfig(peers="adaptive"), 256) is None, "it would take minutes"
    # The stationary error V solves V = V + 1 - 1/M - rho (V / (M - 1) + 1/2).
    assert expected_error.steady_state_error(PairwiseConfig(rho=0.4), M, "tick").value == pytest.approx(
        (M - 1) * ((1 - 1 / M) / 0.4 - 0.5)
    )


def test_easgd_stationary_error_matches_closed_form_for_large_tau():
    """Each of the M - 1 eigenmodes has variance u = (1 - alpha)^2 (u + tau) after an exchange, then 1 more per step."""
    tau = 20_000
    u = 0.8**2 * tau / (1 - 0.8**2)
    level = expected_error.steady_state_error(EASGDConfig(alpha=0.2, tau=tau), M)
    assert level.value == pytest.approx((M - 1) * (u + (tau - 1) / 2))


@pytest.mark.slow
def test_gosgd_stationary_error_is_estimated_by_simulation():
    assert expected_error.expected_error_curve(GoSGDConfig(rho=0.4), 8, 10, 5) is None
    for delivery, promised in (("instant", 28), ("queued", 36)):
        level = expected_error.steady_state_error(GoSGDConfig(rho=0.4, peers="uniform"), 8, "round", delivery)
        assert level.sem is not None and 0 < level.sem < 1
        assert abs(level.value - promised) < 1 + 3 * level.sem
    assert expected_error.steady_state_error(GoSGDConfig(rho=1e-6), 8) is None
    assert expected_error.expected_error_curve(EASGDConfig(mode="async", tau=2), M, D, 5, "tick") is None


def test_slowly_mixing_large_ring_gets_no_steady_state_consensus_error_estimate():
    assert expected_error.steady_state_error(GoSGDConfig(rho=0.4, peers="ring"), 64) is None


@pytest.mark.slow
@pytest.mark.parametrize("clock", ["round", "tick"])
def test_simulated_message_rate_matches_cost_model(clock):
    configs = [*EXACT, *EXACT_IN_ROUNDS, FullySyncConfig(), GoSGDConfig(rho=0.3)]
    steps = 60 if clock == "round" else 60 * M
    for config, result in zip(
        configs, compare(configs, ConsensusSimConfig(M, 1, steps, clock=clock, repeats=25), []), strict=True
    ):
        assert result.messages == pytest.approx(messages(config, M), rel=0.05), config


def test_cost_model_gives_messages_per_step_for_each_method():
    assert messages(NoneConfig(), 8) == 0.0
    assert messages(GoSGDConfig(rho=0.1), 8) == 0.1
    assert messages(GoSGDConfig(rho=0.1), 1) == 0.0
    assert messages(FullySyncConfig(), 8) == 1.75
    assert messages(PerSynConfig(tau=10), 8) == pytest.approx(0.175)
    assert messages(PerSynConfig(rho=0.4), 8) == pytest.approx(0.7)
    assert messages(EASGDConfig(tau=10), 8) == pytest.approx(0.175)
    assert messages(EASGDConfig(tau=10, mode="async"), 8) == pytest.approx(0.2)
    assert messages(DownpourConfig(n_fetch=5, n_push=10), 8) == pytest.approx(0.3)
