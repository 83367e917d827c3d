"""networkx graphs as topologies. torch depends on networkx, so it is always installed."""

import networkx as nx
import numpy as np
import pytest

from gosgd.gossip.methods.matrix.options import MatrixConfig

PATH = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        (nx.Graph([(1, 2), (0, 1)]), PATH),
        (nx.path_graph("cab"), PATH),
        (nx.parse_adjlist(["1 2 0"]), PATH),
        (nx.parse_adjlist(["9 10 8"]), PATH),
        ([nx.empty_graph(3), nx.path_graph(3)], PATH),
        (lambda step, workers: nx.path_graph(workers), PATH),
        (nx.DiGraph([(0, 1), (0, 2), (1, 2), (2, 0)]), np.array([[2, 0, 3], [2, 3, 0], [2, 3, 3]]) / 6),
    ],
)
def test_a_graph_gets_metropolis_or_push_sum_weights(schedule, expected):
    np.testing.assert_allclose(MatrixConfig(schedule=schedule).matrix(1, 3)[1:, 1:], expected)


@pytest.mark.parametrize(
    ("graph", "complaint"),
    [(nx.path_graph(3), "3 nodes, expected 2"), (nx.Graph([(0, 1, {"weight": 0.1})]), "edge weights")],
)
def test_unsupported_graph_is_rejected(graph, complaint):
    with pytest.raises(ValueError, match=complaint):
        MatrixConfig(schedule=graph).check(2)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("g.edgelist", "1 2 {}\n0 1 {'weight': 1, 'kind': 'fibre'}\n"),
        ("g.txt", "# FromNodeId\tToNodeId\r\n2\t3\r\n2\t1\r\n1\t2\r\n"),
        ("g.edges", "% sym unweighted\n1 2 1.0\n\n0 1 1.0"),
        ("g.csv", "source,target\n1,2\n0,1\n"),
        ("g.csv", "1;2\n0;1\n"),
        ("g.csv", 'From,To\n"New York",Paris\nParis,Rome\n'),
    ],
)
def test_an_edge_list_is_a_schedule(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    np.testing.assert_allclose(MatrixConfig.of(schedule=tmp_path / name).matrix(1, 3)[1:, 1:], PATH)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("0 1\n2\n", "g.txt:2: got '2', expected the two nodes of an edge"),
        ("0 1 2 3\n", "g.txt:1: got '0 1 2 3'"),
        ("0 1 heavy\n", "g.txt:1: got '0 1 heavy'"),
        ("0 1\n1 2\n2 3\n", "g.txt:3: got more than 3 nodes"),
        ("0 1\n", "2 nodes, expected 3"),
        ("0 1 0.5\n1 2 0.5\n", "edge weights"),
    ],
)
def test_an_invalid_edge_list_is_rejected(tmp_path, text, complaint):
    (tmp_path / "g.txt").write_text(text)
    with pytest.raises(ValueError, match=complaint):
        MatrixConfig.of(schedule=tmp_path / "g.txt").check(3)
