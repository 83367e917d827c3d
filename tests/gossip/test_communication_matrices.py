"""Mixing operations, their matrices and their invariants; the mixing matrices of all methods."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication_matrices import (
    Average,
    Copy,
    Elastic,
    Merge,
    Mix,
    PushAccumulator,
    average_over_permutations,
    expected_matrix,
    first_exchange,
    matrix,
    spectral_gap,
)
from gosgd.gossip.methods.downpour import DownpourConfig
from gosgd.gossip.methods.easgd import EASGDConfig
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.method_comparison import alternatives, format_method
from gosgd.gossip.methods.none import NoneConfig
from gosgd.gossip.methods.persyn import PerSynConfig

ROWS = 6
DIMENSION = 3
rows = st.integers(0, ROWS - 1)
several = st.lists(rows, min_size=1, max_size=ROWS, unique=True)


def any_matrix(seed):
    """Return a random row-stochastic matrix that leaves the last row of the state unchanged."""
    matrix = np.eye(ROWS)
    matrix[:-1, :-1] = np.random.default_rng(seed).dirichlet(np.ones(ROWS - 1), ROWS - 1)
    return matrix


def make(kind, first, other, weight, chosen, seed):
    """Return a mixing operation on the first five rows.

    The last row is an accumulator, used only by `PushAccumulator`.
    """
    second = (first + other) % (ROWS - 1)
    made = {
        "copy": Copy(first, second),
        "merge": Merge(first, second, weight),
        "average": Average(sorted({first, *chosen})),
        "elastic": Elastic(sorted({second, *chosen} - {first}), first, 0.3 * weight),
        "mix": Mix(range(ROWS), any_matrix(seed)),
        "flush": PushAccumulator(first, ROWS - 1),
    }
    return made[kind]


moves = st.builds(
    make,
    kind=st.sampled_from(["copy", "merge", "average", "elastic", "mix", "flush"]),
    first=st.integers(0, ROWS - 2),
    other=st.integers(1, ROWS - 2),
    weight=st.floats(0.01, 1),
    chosen=st.frozensets(st.integers(0, ROWS - 2)),
    seed=st.integers(0, 100),
)


def random_state(seed):
    return np.random.default_rng(seed).standard_normal((ROWS, DIMENSION))


def definition(move):
    """Return the [ROWS, ROWS] mixing matrix of an operation, written out from its definition."""
    k = np.eye(ROWS)
    match move:
        case Copy(target, source):
            k[target] = np.eye(ROWS)[source]
        case Merge(target, source, weight):
            k[target, target], k[target, source] = 1 - weight, weight
        case Average(rows):
            k[rows] = np.isin(range(ROWS), rows) / len(rows)
        case Elastic(rows, center, alpha):
            k[rows, rows], k[rows, center], k[center, rows] = 1 - alpha, alpha, alpha
            k[center, center] = 1 - len(rows) * alpha
        case PushAccumulator(center, accumulator):
            k[center, accumulator], k[accumulator, accumulator] = 1, 0
        case Mix(_, given):
            k = given
    return k


@given(moves, st.integers(0, 1000))
def test_in_place_mixing_op_matches_matrix_multiplication(move, seed):
    before = random_state(seed)
    state = before.copy()
    move.apply(state)
    np.testing.assert_allclose(state, definition(move) @ before, atol=1e-12)


@pytest.mark.slow
@given(st.lists(moves, min_size=1, max_size=6), st.integers(0, 1000))
def test_mixing_ops_compose_by_left_multiplication(sequence, seed):
    before = random_state(seed)
    state, product = before.copy(), np.eye(ROWS)
    for move in sequence:
        move.apply(state)
        product = definition(move) @ product
    np.testing.assert_allclose(state, product @ before, atol=1e-10)


@given(st.lists(moves, min_size=1, max_size=6))
def test_mixing_ops_leave_identical_worker_weights_unchanged(sequence):
    state = np.array([[0.0 if row == ROWS - 1 else 2.5] * DIMENSION for row in range(ROWS)])
    for move in sequence:
        move.apply(state)
    for row in range(ROWS - 1):
        np.testing.assert_allclose(state[row], 2.5, atol=1e-12)


@given(several, st.integers(0, 1000))
def test_averaging_conserves_weight_sum(chosen, seed):
    before = random_state(seed)
    state = before.copy()
    Average(chosen).apply(state)
    np.testing.assert_allclose(state.sum(0), before.sum(0), atol=1e-12)


@pytest.mark.slow
@given(several.filter(lambda chosen: 0 not in chosen), st.floats(0.01, 0.5), st.integers(0, 1000))
def test_elastic_update_conserves_sum_of_worker_and_central_weights(chosen, alpha, seed):
    before = random_state(seed)
    state = before.copy()
    Elastic(chosen, 0, alpha).apply(state)
    np.testing.assert_allclose(state.sum(0), before.sum(0), atol=1e-12)


@pytest.mark.slow
@given(st.lists(st.tuples(rows, rows, st.booleans()), max_size=30), st.integers(0, 1000))
def test_sends_and_merges_conserve_push_sum_mass_and_weighted_parameter_sum(events, seed):
    """The total mass and the mass-weighted sum of the weights are conserved for any pushes and message delays."""
    state = dict(enumerate(random_state(seed)))
    shares = [TOTAL_MASS // ROWS] * ROWS
    shares[0] += TOTAL_MASS - sum(shares)
    before = sum(share / TOTAL_MASS * state[row] for row, share in enumerate(shares))
    in_flight = []
    for number, (sender, receiver, deliver) in enumerate(events):
        if sender != receiver:
            sent = shares[sender] // 2
            shares[sender] -= sent
            state["message", number] = state[sender].copy()
            in_flight.append((("message", number), receiver, sent))
        if deliver and in_flight:
            message, to, sent = in_flight.pop(0)
            Merge(to, message, sent / (shares[to] + sent)).apply(state)
            shares[to] += sent
        assert sum(shares) + sum(sent for _, _, sent in in_flight) == TOTAL_MASS
        after = sum(share / TOTAL_MASS * state[row] for row, share in enumerate(shares))
        after = after + sum(sent / TOTAL_MASS * state[message] for message, _, sent in in_flight)
        np.testing.assert_allclose(after, before, atol=1e-12)


many = st.integers(2, 7)
CONFIGS = [
    NoneConfig(),
    PerSynConfig(tau=3),
    FullySyncConfig(),
    EASGDConfig(),
    EASGDConfig(alpha=0.3, mode="async"),
    DownpourConfig(),
    GoSGDConfig(rho=0.4),
]


def exchange(config, workers):
    """Return the mixing matrix of a method's first exchange."""
    return first_exchange(config.exchanges(workers), workers)[1]


@given(st.sampled_from(CONFIGS), many)
def test_mixing_matrix_of_every_method_is_row_stochastic(config, workers):
    for k in (exchange(config, workers), expected_matrix(config.exchanges(workers), workers)):
        assert k.dtype == np.float64
        np.testing.assert_allclose(k.sum(1), 1, atol=1e-9)


@given(st.sampled_from([PerSynConfig(tau=1), GoSGDConfig()]), many)
def test_decentralized_methods_neither_read_nor_write_central_weights(config, workers):
    k, unit = exchange(config, workers), np.eye(workers + 1)[0]
    assert np.array_equal(k[0], unit) and np.array_equal(k[:, 0], unit)


@given(many, st.floats(0.01, 0.2))
def test_the_eigenvalues_of_easgd_have_their_closed_form(workers, alpha):
    k = exchange(EASGDConfig(alpha=alpha), workers)
    expected = np.sort([1.0, *[1 - alpha] * (workers - 1), 1 - (workers + 1) * alpha])
    np.testing.assert_allclose(np.sort(np.linalg.eigvalsh(k)), expected, atol=1e-12)
    assert spectral_gap(k) == pytest.approx(1 - max(abs(1 - alpha), abs(1 - (workers + 1) * alpha)))


def test_the_matrix_of_easgd_has_the_published_entries():
    expected = [[0.4, 0.3, 0.3], [0.3, 0.7, 0.0], [0.3, 0.0, 0.7]]
    np.testing.assert_allclose(exchange(EASGDConfig(alpha=0.3), 2), expected)


@given(many, st.floats(0.01, 1), st.floats(0.01, 1))
def test_gosgd_conserves_weighted_sum_of_worker_parameters(workers, sender_mass, receiver_mass):
    """A push from s to r has the mixing matrix K = I + a (e_r e_s^T - e_r e_r^T).

    Here a = lambda_s / (lambda_s + 2 lambda_r), where the lambdas are the masses before the push.
    """
    a = sender_mass / (sender_mass + 2 * receiver_mass)
    k = matrix([Merge(2, 1, a)], workers)
    expected = np.eye(workers + 1)
    expected[2, 1], expected[2, 2] = a, 1 - a
    np.testing.assert_allclose(k, expected, atol=1e-15)
    before = np.array([0, sender_mass, receiver_mass, *[0.1] * (workers - 2)])
    after = before + np.array([0, -sender_mass / 2, sender_mass / 2, *[0.0] * (workers - 2)])
    np.testing.assert_allclose(after @ k, before, atol=1e-12)


@given(st.integers(2, 5), st.floats(0, 1))
def test_symmetrized_matrix_is_mean_over_all_worker_pairs(workers, weight):
    everybody = range(1, workers + 1)
    pairs = [(s, r) for s in everybody for r in everybody if r != s]
    for move in (lambda s, r: Merge(r, s, weight), lambda s, r: Average([s, r]), lambda s, r: Elastic([s], 0, weight)):
        mean = sum(matrix([move(s, r)], workers) for s, r in pairs) / len(pairs)
        np.testing.assert_allclose(average_over_permutations(matrix([move(1, 2)], workers)), mean, atol=1e-12)


@pytest.mark.parametrize(("server_lr", "center"), [("auto", 10.125), (1, 10.25)])
def test_downpour_push_adds_accumulated_updates_to_central_weights_and_resets_them(server_lr, center):
    fetch, push = DownpourConfig(server_lr=server_lr).exchanges(2)
    state = np.array([10.0, 1.0, 2.0, 0.5, 0.25])
    push.move(2).apply(state[:, None])
    np.testing.assert_allclose(state, [center, 1.0, 2.0, 0.5, 0.0])
    fetch.move(1).apply(state[:, None])
    np.testing.assert_allclose(state, [center, center, 2.0, 0.5, 0.0])


def test_message_count_excludes_transfers_between_central_weights_and_worker_hosting_them():
    assert Mix(range(4), np.eye(4)).vectors == 0
    assert Mix(range(4), matrix([Average(range(1, 4))], 3)).vectors == 2 * (3 - 1), "a ring all-reduce"
    elastic = matrix([Elastic(range(1, 4), 0, 0.1)], 3)
    assert Mix(range(4), elastic).vectors == 4, "w~ to two workers, and they to worker 1"
    assert Mix(range(4), matrix([Average(range(1, 4), 0)], 3)).vectors == 6


def test_spectral_gap_is_0_without_exchange_and_1_with_a_full_average():
    assert spectral_gap(exchange(NoneConfig(), 4)) == 0.0
    assert spectral_gap(exchange(PerSynConfig(tau=1), 4)) == pytest.approx(1.0)
    assert spectral_gap(exchange(PerSynConfig(tau=1), 1)) == 1.0


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"alpha": 0.5}, r"got alpha=0.5 for 3 workers, expected 0 < alpha < 0.5.*diverge"),
        ({"alpha": 1.0, "mode": "async"}, r"expected 0 < alpha < 1"),
    ],
)
def test_unstable_easgd_alpha_is_rejected(options, says):
    with pytest.raises(ValueError, match=says):
        EASGDConfig(**options).exchanges(3)


@pytest.mark.parametrize(
    "config",
    [GoSGDConfig(rho=1.0), GoSGDConfig(rho=0.0), PerSynConfig(tau=1), PerSynConfig(rho=0.02), EASGDConfig(tau=1)],
    ids=format_method,
)
def test_suggested_method_configs_differ_from_current_config_and_have_unique_names(config):
    found = list(alternatives(config, 4))
    assert config not in [other for _, other in found]
    names = [name for name, _ in found]
    assert len({*names}) == len(names)
    assert [name for name in names if name.startswith(f"method: {config.method},")], "more or less of the same"
