"""The consensus simulator: conventions, invariants over random schedules, and cost independent of the worker count."""

import sys
import tracemalloc
from bisect import bisect
from collections import Counter

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.constant_weight import ConstantWeightConfig

from gosgd.gossip.analysis import simulator
from gosgd.gossip.analysis.simulator import ConsensusSimConfig, compare, simulate
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.methods.downpour import DownpourConfig
from gosgd.gossip.methods.easgd import EASGDConfig
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.consensus_simulation import PeerRanks
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.matrix.exchange import MatrixConfig
from gosgd.gossip.methods.none import NoneConfig
from gosgd.gossip.methods.persyn import PerSynConfig
from gosgd.launch.experiments.consensus.cases import PairwiseConfig

CONFIGS = [
    NoneConfig(),
    FullySyncConfig(),
    PerSynConfig(rho=0.4),
    EASGDConfig(tau=2),
    EASGDConfig(tau=2, order="before_gradient"),
    EASGDConfig(alpha=0.3, tau=2, mode="async"),
    DownpourConfig(n_fetch=2, n_push=3),
    GoSGDConfig(rho=0.5),
    GoSGDConfig(rho=0.5, peers="ring"),
    GoSGDConfig(rho=0.5, peers="uniform"),
    GoSGDConfig(rho=0.5, peers="adaptive"),
    PairwiseConfig(rho=0.5),
    ConstantWeightConfig(rho=0.5, weight=0.4),
    MatrixConfig(schedule=f"{__name__}:ring_matrix"),
]
worlds = st.builds(
    ConsensusSimConfig,
    workers=st.integers(1, 6),
    dimension=st.just(2),
    steps=st.integers(1, 25),
    clock=st.sampled_from(["round", "tick"]),
    delivery=st.sampled_from(["instant", "queued"]),
    repeats=st.integers(1, 2),
    seed=st.integers(0, 1000),
    dtype=st.just(np.float64),
)


def ring_matrix(step, workers):
    """Return the mixing matrix of a custom topology that averages with the next worker on every second step."""
    return None if step % 2 else (np.eye(workers) + np.roll(np.eye(workers), 1, 1)) / 2


def steps_of(simulation, updates=np.zeros_like):
    """Run the simulation, yielding after each step. Active workers add `updates(weights)`, which is zero by default."""
    world = simulation.settings
    draws = np.random.default_rng(world.seed)
    repeats = np.arange(world.repeats)
    for step in range(world.steps):
        woken = draws.integers(world.workers, size=world.repeats) if world.clock == "tick" else None
        weights = simulation.weights if woken is None else simulation.weights[repeats, woken]
        simulation.step(step, updates(weights), woken)
        yield


@settings(max_examples=60)
@given(st.sampled_from(CONFIGS), worlds)
def test_every_method_leaves_identical_worker_weights_unchanged(config, world):
    simulation = config.simulation(world)
    simulation.state[:, : world.workers + 1] = 1.5  # central and worker weights; the accumulators stay zero
    for _ in steps_of(simulation):
        np.testing.assert_allclose(simulation.weights, 1.5, atol=1e-12)
        np.testing.assert_allclose(simulation.error(), 0.0, atol=1e-12)


@settings(max_examples=60)
@given(worlds, st.sampled_from(["uniform", "ring", "exponential", "adaptive"]))
def test_gosgd_conserves_total_push_sum_mass_and_weighted_sum_at_every_step(world, peers):
    simulation = GoSGDConfig(rho=0.6, peers=peers).simulation(world)
    generator = np.random.default_rng(world.seed)
    simulation.state[:] = generator.standard_normal(simulation.state.shape)

    def weighted(repeat):
        held = [*zip(simulation.weights[repeat], simulation.shares[repeat].tolist(), strict=True)]
        held += [(message.vector, message.shares) for mail in simulation.inbox[repeat].values() for message in mail]
        assert sum(shares for _, shares in held) == TOTAL_MASS
        return sum(shares / TOTAL_MASS * vector for vector, shares in held)

    before = [weighted(repeat) for repeat in range(world.repeats)]
    for _ in steps_of(simulation):
        for repeat in range(world.repeats):
            np.testing.assert_allclose(weighted(repeat), before[repeat], atol=1e-12)


@settings(max_examples=30)
@given(st.sampled_from([c for c in CONFIGS if not isinstance(c, MatrixConfig)]), worlds)
def test_same_seed_gives_same_consensus_errors_whichever_steps_are_recorded(config, world):
    once, again = simulate(config, world), simulate(config, world, [world.steps])
    assert once.errors.shape == (world.repeats, world.steps)
    np.testing.assert_array_equal(once.errors[:, -1:], again.errors)
    beside = compare([NoneConfig(), config], world)[1]
    np.testing.assert_array_equal(once.errors, beside.errors)


def test_consensus_error_is_sum_of_squared_deviations_from_worker_mean():
    simulation = EASGDConfig().simulation(ConsensusSimConfig(3, 4, 1, repeats=2))
    simulation.state[:] = np.random.default_rng(0).standard_normal(simulation.state.shape) + 1000
    w = simulation.weights.astype(np.float64)
    np.testing.assert_allclose(simulation.error(), ((w - w.mean(1, keepdims=True)) ** 2).sum((1, 2)), rtol=1e-5)


def receivers_of_worker_6(config, steps):
    simulation = config.simulation(ConsensusSimConfig(8, 1, steps, delivery="queued"))
    for step in range(steps):
        simulation.step(step, np.zeros((1, 8, 1), np.float32))
        yield {rank for rank, messages in simulation.inbox[0].items() if 6 in [message.sender for message in messages]}


def test_multiple_messages_per_step_split_push_sum_mass_evenly_among_receivers():
    for rho, peers in ((3, "exponential"), (7, "exponential"), (64, "uniform")):
        config = GoSGDConfig(rho=rho, peers=peers)
        assert [len(receivers) for receivers in receivers_of_worker_6(config, 5)] == [min(rho, 7)] * 5
        simulation = config.simulation(ConsensusSimConfig(8, 1, 1, delivery="queued"))
        simulation.step(0, np.zeros((1, 8, 1), np.float32))
        masses = [*simulation.shares[0], *(one.shares for inbox in simulation.inbox[0].values() for one in inbox)]
        assert max(masses) - min(masses) < 8
    (result,) = compare([GoSGDConfig(rho=2.5, peers="uniform")], ConsensusSimConfig(8, 4, 400))
    assert result.messages == pytest.approx(2.5, rel=0.05)


def test_ring_exponential_and_custom_topologies_select_expected_peers():
    sent = []

    def next_but_one(ranks, rank, count, generator):
        sent.append((rank, count))
        return ranks[(bisect(ranks, rank) + 1) % len(ranks)]

    simulate(GoSGDConfig(rho=1.0, peers=next_but_one), ConsensusSimConfig(5, 1, 3))
    assert Counter(worker for worker, _ in sent) == dict.fromkeys(range(5), 3)
    assert {count for worker, count in sent if worker == 0} == {0, 1, 2}
    for peers, distances in (("ring", [1, 1, 1, 1]), ("exponential", [1, 2, 4, 1])):
        assert [*receivers_of_worker_6(GoSGDConfig(rho=1.0, peers=peers), 4)] == [{(6 + d) % 8} for d in distances]
    with pytest.raises(ValueError, match="got 7, expected None or one of the given ranks"):
        simulate(GoSGDConfig(rho=1.0, peers=lambda *_: 7), ConsensusSimConfig(5, 1, 3))


@pytest.mark.slow
@pytest.mark.parametrize(("delivery", "ratio"), [("instant", 0.7), ("queued", 0.8)])
@pytest.mark.parametrize("rho", [0.1, 0.4])
@pytest.mark.in_ci("0.1-*")
def test_adaptive_peers_lower_consensus_error_at_equal_message_rate(rho, delivery, ratio):
    world = ConsensusSimConfig(8, 16, 400, repeats=8, delivery=delivery, seed=3)
    uniform, adaptive = compare([GoSGDConfig(rho=rho, peers="uniform"), GoSGDConfig(rho=rho, peers="adaptive")], world)
    assert adaptive.messages == pytest.approx(rho, rel=0.05)
    (usual, spread), (level, _) = uniform.level(100), adaptive.level(100)
    assert level < ratio * (usual - 3 * spread)


@pytest.mark.slow
@pytest.mark.parametrize("clock", ["round", "tick"])
def test_push_sum_mass_accumulates_at_a_slow_worker_with_uniform_peers_only(clock):
    """With uniform peers, one of eight workers that is five times slower holds 5/12 of the push-sum mass."""
    steps = 800 if clock == "round" else 800 * 8
    settings = ConsensusSimConfig(8, 1, steps, clock=clock, repeats=8, slow=5)
    thesis, default = compare(
        [GoSGDConfig(rho=0.1, peers="uniform"), GoSGDConfig(rho=0.1)], settings, range(7, steps, 7)
    )
    assert thesis.effective < 4.5 and default.effective > 6
    assert default.messages == pytest.approx(0.1, rel=0.05)
    assert default.events == pytest.approx(8 * 800 * (7.2 if clock == "round" else 8), rel=0.01)


@given(st.integers(2, 30), st.data())
def test_peer_ranks_behaves_like_list_of_all_other_ranks(workers, data):
    one = data.draw(st.integers(0, workers - 1))
    others, expected = PeerRanks(workers, one), [worker for worker in range(workers) if worker != one]
    assert list(others) == expected
    assert others[-1] == expected[-1] and others[1:] == expected[1:]
    assert all((worker in others) == (worker in expected) for worker in range(-1, 40))


@pytest.mark.slow
@pytest.mark.parametrize("clock", ["round", "tick"])
@pytest.mark.parametrize("config", [c for c in CONFIGS if not isinstance(c, NoneConfig)], ids=str)
def test_every_method_minimises_a_quadratic_loss(config, clock):
    generator = np.random.default_rng(1)
    curvature, optimum = np.array([0.5, 1.0, 2.0]), np.array([3.0, -1.0, 2.0])
    step_size = 0.2

    def updates(weights):
        return -step_size * (curvature * (weights - optimum) + 0.01 * generator.standard_normal(weights.shape))

    world = ConsensusSimConfig(4, 3, 2400 if clock == "tick" else 600, clock=clock, dtype=np.float64)
    simulation = config.simulation(world)
    for _ in steps_of(simulation, updates):
        pass
    assert np.abs(curvature * (simulation.weights[0].mean(0) - optimum)).max() < 0.02


def test_easgd_order_option_applies_elastic_update_before_or_after_gradient_step():
    for order, expected in (("after_step", 0.75 * (2.0 - 0.2)), ("before_gradient", 0.75 * 2.0 - 0.2)):
        simulation = EASGDConfig(alpha=0.25, tau=1, order=order).simulation(
            ConsensusSimConfig(2, 1, 1, dtype=np.float64)
        )
        simulation.weights[:] = 2.0
        simulation.step(0, np.full((1, 2, 1), -0.2))
        np.testing.assert_allclose(simulation.weights, expected)


@pytest.mark.slow
@pytest.mark.parametrize("delivery", ["instant", "queued"])
@pytest.mark.parametrize(
    "config",
    [
        GoSGDConfig(rho=0.5, peers="uniform"),
        PairwiseConfig(rho=0.5),
        EASGDConfig(alpha=0.3, tau=1, mode="async"),
        DownpourConfig(n_fetch=1, n_push=1),
    ],
    ids=lambda config: config.method,
)
@pytest.mark.in_ci("*-queued")
def test_the_cost_of_an_event_does_not_depend_on_the_number_of_workers(config, delivery):
    """Compare the function calls and peak memory of the same number of steps with 100 and with a million workers."""
    calls, memory = [], []
    for workers in (100, 1_000_000):
        steps = steps_of(
            config.simulation(ConsensusSimConfig(workers, 1, 800, clock="tick", delivery=delivery, seed=3))
        )
        tracemalloc.start()
        for _ in range(400):
            next(steps)
        memory.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        events = Counter()
        sys.setprofile(lambda frame, event, argument, events=events: events.update((event,)))
        for _ in range(400):
            next(steps)
        sys.setprofile(None)
        calls.append(events.total())
    assert 0 < calls[1] <= 1.2 * calls[0]
    # The margin covers messages in flight. Allocating even one byte per worker would add 1 MB.
    assert memory[1] < memory[0] + 200_000


def test_a_million_workers_are_simulated_in_100_mib():
    result = simulate(GoSGDConfig(rho=0.1), ConsensusSimConfig(1_000_000, 16, 200, clock="tick"), [200])
    assert result.events == 200 and result.seconds > 0
    assert result.nbytes < 100 * 2**20
    assert result.mean[0] == pytest.approx(200 * 16, rel=0.1)


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: ConsensusSimConfig(0, 1, 1), "got workers=0, expected at least 1"),
        (lambda: ConsensusSimConfig(2, 1, 0), "got steps=0, expected at least 1"),
        (lambda: ConsensusSimConfig(2, 1, 1, clock="tock"), "got clock='tock', expected round or tick"),
        (lambda: ConsensusSimConfig(2, 1, 1, delivery="late"), "got delivery='late', expected instant or queued"),
        (lambda: ConsensusSimConfig(2, 1, 1, variance=-1.0), "got variance=-1.0"),
        (lambda: ConsensusSimConfig(2, 1, 1, variance=float("nan")), "got variance=nan"),
        (lambda: simulate(EASGDConfig(alpha=0.9), ConsensusSimConfig(2, 1, 1)), "got alpha=0.9 for 2 workers.*diverge"),
        (
            lambda: simulate(NoneConfig(), ConsensusSimConfig(2, 1, 3), [4]),
            "measure: got steps 4 to 4, expected steps from 1 to 3",
        ),
        (lambda: PerSynConfig.of(tau=0), "tau: got 0"),
        (lambda: PerSynConfig.of(rho=1.5), r"rho: got 1\.5"),
    ],
)
def test_invalid_settings_are_rejected(make, says):
    with pytest.raises(ValueError, match=says):
        make()


def test_prefetching_updates_in_a_thread_does_not_change_results(monkeypatch):
    arguments = PerSynConfig(rho=0.3), ConsensusSimConfig(8, 500, 30, variance=2.0, repeats=3)
    expected = simulate(*arguments).errors
    monkeypatch.setattr(simulator, "_CHUNK_NUMEL", 1)
    np.testing.assert_allclose(simulate(*arguments).errors, expected, rtol=1e-6)
