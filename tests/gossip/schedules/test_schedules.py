"""Mixing schedules from graphs, files and functions: mixing rates, periods, consensus error and validation."""

import itertools
import math

import numpy as np
import pytest
from support import schedules

from gosgd.gossip.analysis.expected_error import expected_error_curve, steady_state_error
from gosgd.gossip.analysis.simulator import ConsensusSimConfig, simulate
from gosgd.gossip.communication_matrices import messages
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.gossip.methods.persyn import PerSynConfig
from gosgd.gossip.schedules import graphs
from gosgd.gossip.schedules.matrix_files import read_matrices
from gosgd.gossip.schedules.mixing import mixing_rate
from gosgd.utils.errors import UserError


def exchanges(schedule, workers, **options):
    return MatrixConfig.of(schedule=schedule, **options).exchanges(workers)[0].exchanges


@pytest.mark.parametrize(
    ("name", "counts", "gap"),
    [
        ("ring", [3, 8, 63], lambda m: 2 * (1 - math.cos(2 * math.pi / m)) / 3),
        ("torus", [16, 64], lambda m: 2 * (1 - math.cos(2 * math.pi / m**0.5)) / 5),
        ("hypercube", [2, 8, 64], lambda m: 2 / (1 + math.log2(m))),
        ("exponential", [6, 8, 20], lambda m: 2 / (1 + math.ceil(math.log2(m)))),
        ("star", [3, 10], lambda m: 1 / m),
        ("complete", [2, 7], lambda m: 1),
    ],
)
def test_topologies_have_known_spectral_gaps(name, counts, gap):
    for workers in counts:
        assert 1 - mixing_rate(exchanges(name, workers)).factor == pytest.approx(gap(workers), abs=1e-12)


def test_one_peer_exponential_graph_averages_exactly_only_for_power_of_two_world_size():
    assert [mixing_rate(exchanges("one_peer_exponential", m)).exact_after for m in (2, 6, 8, 64)] == [1, None, 3, 6]
    product = np.linalg.multi_dot(graphs.one_peer_exponential(6))
    second = sorted(abs(np.linalg.eigvals(product)))[-2]
    assert mixing_rate(exchanges("one_peer_exponential", 6)).factor == pytest.approx(second ** (1 / 3))


def test_base_graph_topology_reaches_exact_average_with_one_peer_per_round():
    for workers in range(1, 70):
        product, matrices = np.eye(workers), graphs.base_graph(workers)
        for matrix in matrices:
            assert np.array_equal(matrix, matrix.T) and np.count_nonzero(matrix, axis=1).max() <= 2
            product = matrix @ product
        np.testing.assert_allclose(product, 1 / workers)
        assert len(matrices) <= 2 * math.log2(workers) + 2


def test_random_matching_has_expected_mixing_rate_and_depends_on_seed():
    found = exchanges("random_matching", 16)
    assert not found.is_periodic
    assert mixing_rate(found).factor ** 2 == pytest.approx(1 / 2 - 1 / 30, abs=0.01)
    config = MatrixConfig(schedule="random_matching")
    assert not np.array_equal(config.with_seed(1).matrix(0, 16), config.matrix(0, 16))


def test_push_sum_mixing_rate_matches_second_eigenvalue():
    second = sorted(abs(np.linalg.eigvals(schedules.push(1, 6) @ schedules.push(0, 6))))[-2]
    assert mixing_rate(exchanges(schedules.push, 6)).factor == pytest.approx(second**0.5)


@pytest.mark.parametrize(("period", "tau"), [(64, 1), (200, 1), (7, 30_000)])
@pytest.mark.slow
def test_periodic_averaging_message_count_and_consensus_error_match_closed_form(period, tau):
    config = MatrixConfig(schedule=schedules.average_every, period=period, tau=tau)
    schedule = config.exchanges(8)
    assert (schedule[0].exchanges.is_periodic, schedule[0].exchanges.steps) == (True, period * tau)
    assert messages(schedule, 8) == pytest.approx(2 * 7 / 8 / period / tau), "an all-reduce"
    assert steady_state_error(config, 8).value == pytest.approx(7 * (period * tau - 1) / 2)


def test_mixing_schedule_that_ends_is_detected_as_non_periodic():
    ending = exchanges(lambda step, workers: graphs.ring(workers) if step < 50 else None, 4)
    assert (ending.is_periodic, ending.searched) == (False, 100_000)
    assert exchanges(lambda step, workers: ([graphs.ring(workers)] * 120)[step], 4).searched == 120


@pytest.mark.parametrize("clock", ["round", "tick"])
@pytest.mark.parametrize("rate", [0.3, 0.4, 1.0])
def test_complete_graph_has_same_consensus_error_as_local_sgd(rate, clock):
    graph, persyn = MatrixConfig(schedule="complete", **MatrixConfig.at_rate(rate)), PerSynConfig(rho=rate)
    np.testing.assert_allclose(
        expected_error_curve(graph, 5, 1, 99, clock), expected_error_curve(persyn, 5, 1, 99, clock), atol=1e-12
    )
    assert steady_state_error(graph, 5).value == pytest.approx(steady_state_error(persyn, 5).value)


@pytest.mark.parametrize("schedule", [*graphs.GRAPH_NAMES, schedules.push, schedules.ring_and_center])
def test_simulated_expected_and_stationary_consensus_errors_agree(schedule):
    config = MatrixConfig(schedule=schedule, tau=2)
    simulated = simulate(config, ConsensusSimConfig(8, 2000, 30, repeats=4)).mean / 2000
    exact = expected_error_curve(config, 8, 1, 1200)
    np.testing.assert_allclose(simulated, exact[:30], rtol=0.05, atol=1e-6)
    level = steady_state_error(config, 8)
    assert level.value == pytest.approx(exact[600:].mean(), rel=1e-9 if level.sem is None else 0.05)
    assert config.warnings(8) == []


@pytest.mark.parametrize("name", graphs.GRAPH_NAMES)
def test_every_topology_is_identity_for_single_worker(name):
    assert np.array_equal(MatrixConfig(schedule=name).matrix(0, 1), np.eye(2))


CHAIN = np.array([[0.5, 0, 0, 0], [0.5, 0.5, 0, 0], [0, 0.5, 0.5, 0], [0, 0, 0.5, 1]])
UNSEEDED = itertools.cycle([graphs.ring(4), graphs.star(4)])


@pytest.mark.parametrize(
    ("schedule", "cause"),
    [
        (schedules.halves(0, 4), "disconnected: the 2 groups (w1, w2), (w3, w4)"),
        (lambda step, workers: None, "no exchange in the first 100,000 steps"),
        (CHAIN, "the weights of w2 never reach w1"),
        (np.roll(np.eye(4), 1, 0), "never agree"),
        (schedules.push(0, 4).T, "the mean is not preserved: column 3 has a sum of 1.333333"),
        (graphs.ring(5), "5 rows for 4 workers, so the first is the central variable"),
        (schedules.wrong_later, "step 4: got a sum of 0.5"),
    ],
)
def test_problematic_schedule_warns_with_cause(schedule, cause):
    (warning,) = MatrixConfig(schedule=schedule).warnings(4)
    assert cause in warning


def test_a_stateful_schedule_gets_no_warning_because_the_workers_compare_their_matrices():
    assert not MatrixConfig(schedule=lambda step, workers: next(UNSEEDED)).warnings(4)


def test_a_permutation_separates_the_workers_unless_a_rule_may_average_what_it_brings():
    cycle = np.roll(np.eye(4), 1, 0)
    assert "never agree" in MatrixConfig(schedule=cycle).find_separation(4, seed=0)
    assert MatrixConfig(schedule=cycle, rule="gosgd:UpdateRule").find_separation(4, seed=0) is None


@pytest.mark.slow
def test_infrequent_global_average_avoids_disconnected_graph_warning():
    def hierarchical(step, workers):
        return schedules.halves(step, workers) if (step + 1) % 500 else schedules.averaging(step, workers)

    assert MatrixConfig(schedule=hierarchical).warnings(4) == []


def test_push_sum_raises_when_worker_weight_vanishes():
    with pytest.raises(UserError, match=r"push-sum weight of worker w1 has fallen"):
        simulate(MatrixConfig(schedule=CHAIN), ConsensusSimConfig(4, 2, 100))


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"schedule": "hypercube"}, "got 7 workers, expected a power of two such as 4 or 8"),
        ({"schedule": "torus"}, "got 7 workers, a prime number"),
        ({"schedule": "rign"}, "did you mean 'ring'"),
        ({"schedule": "ring", "taus": 2}, "unknown key 'taus'.*did you mean 'tau'"),
        ({"schedule": "ring", "tau": 0}, "tau: got 0"),
        ({"schedule": "random_matching", "seed": 2}, "gets the seed of the job"),
        ({"schedule": schedules.average_every, "every": 2}, "unexpected keyword argument 'every'"),
        ({"schedule": schedules.average_every, "period": 0}, r"ZeroDivisionError.*schedules.py, line \d+"),
        ({"schedule": "missing.csv"}, "missing.csv: cannot be read"),
        ({"schedule": lambda workers: None}, r"got the parameters \(workers\), expected \(step, workers\)"),
        ({"schedule": 3}, "got 3, expected a graph"),
        ({"schedule": [np.eye(7), 2 * np.eye(7)]}, "matrix 2: got a sum of 2"),
    ],
)
def test_invalid_schedule_is_rejected(options, complaint):
    with pytest.raises(UserError, match=complaint):
        MatrixConfig.of(**options).warnings(7)


@pytest.mark.parametrize(
    "content",
    [
        b"0,1\n0.25,0.75",
        b"\xef\xbb\xbf0;1;\r\n0,25;0,75;\r\n;;\r\n",
        b"0\t1\n1/4\t75%\n",
        b"0,0 1,0\n0,25 0,75\n",
        b"# from numpy\n0.0e+00  1.0e+00\n2.5e-01  7.5e-01\n",
        b",0,1\n0,0,1\n1,0.25,0.75\n",
        b"0,1\n0,1\n0.25,0.75\n",
        b'Gr\xc3\xb6\xc3\x9fe\n\n"",a,b\na, 0, 1\nb,"0,25","0,75"\n',
    ],
)
def test_matrix_csv_accepts_common_format_variants(tmp_path, content):
    (tmp_path / "k.csv").write_bytes(content)
    assert read_matrices(tmp_path / "k.csv", 2).tolist() == [[[0, 1], [0.25, 0.75]]]


@pytest.mark.parametrize(
    ("name", "content", "complaint"),
    [
        ("k.csv", "1,0\n,1", "k.csv:2: got '' as entry 1"),
        ("k.csv", "1,0\n0,one", "k.csv:2: got 'one' as entry 2"),
        ("k.csv", "1,0\n0,1,0", "k.csv:2: got 3 entries, expected 2"),
        ("k.csv", "1,0\n0,1\nnan,nan\nnan,nan", "k.csv:3: got 'nan'"),
        ("k.csv", "1,0\n0,1\n1,0", "got 3 rows of 2 entries"),
        ("k.csv", "1,0\n#DIV/0!,1", "k.csv:2: got '#DIV/0!' as entry 1"),
        ("k.csv", ",b,a\na,1,0\nb,0,1", "k.csv:1: got the columns b, a, expected the same order as the rows: a, b"),
        ("k.csv", "Größe\n1,0\n0,1", "got the byte 0xf6, expected UTF-8 text; save the file as UTF-8"),
        ("k.csv", "1,0\n0,1".encode("utf-16-le").decode(), "got zero bytes, expected UTF-8 text"),
        ("k.csv", "", "got no numbers"),
        ("k.npy", "1,0\n0,1", "expected a file from numpy.save"),
    ],
)
def test_invalid_matrix_file_is_rejected_with_line_number(tmp_path, name, content, complaint):
    (tmp_path / name).write_text(content, "cp1252")
    with pytest.raises(UserError, match=complaint):
        read_matrices(tmp_path / name, 2)


def test_schedule_cycles_through_matrices_in_file(tmp_path):
    matrices = graphs.base_graph(3)
    np.save(tmp_path / "k.npy", matrices)
    np.savetxt(tmp_path / "k.csv", np.vstack(matrices), delimiter=",")
    for file in tmp_path.iterdir():
        np.testing.assert_allclose(MatrixConfig(schedule=file, tau=2).matrix(9, 3)[1:, 1:], matrices[1])
