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
