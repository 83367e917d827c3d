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
        ("g.txt", "1.000e+00 2.000e+00\n0.000e+00 1.000e+00\n"),
        ("g.csv", "1.0,2.0\n0.0,1.0\n"),
        ("g.txt", "3\n1 2\n0 1\n"),
        ("g.edges", "3 2\n1 2\n0 1\n"),
        ("g.csv", "target,source\n2,1\n1,0\n"),
        ("g.csv", "sep=;\r\nsource;target\r\n1;2\r\n0;1\r\n"),
        ("g.csv", ",source,target,kind\n0,1,2,fibre\n1,0,1,copper\n"),
        ("g.txt", "\tsource\ttarget\n0\t1\t2\n1\t0\t1\n"),
        ("g.csv", ",0,1\n0,1,2\n1,0,1\n"),
        ("g.csv", "Our links\nu,v\n1,2\n0,1\n"),
        ("g.csv", "a,b\nb,c\n"),
        ("g.csv", "0,1\na,b\nb,c\n"),
        ("g.csv", "0,1\n0,1\n1,2\n"),
        ("g.csv", "0,1\n1,2\n"),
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
        ("0 1\nNaN 1\n", "g.txt:2: got 'NaN 1'"),
        ("0 1 2 3\n", "g.txt:1: got '0 1 2 3'"),
        ("0 1 heavy\n", "g.txt:1: got '0 1 heavy'"),
        ("0 1\n1 2\n2 3\n", "g.txt:3: got more than 3 nodes"),
        ("0 1\n", "2 nodes, expected 3"),
        ("0 1 0.5\n1 2 0.5\n", "edge weights"),
        ("3 2\n1 2\n1 3\n", "g.txt:1: got '3 2', which could be an edge or the numbers of nodes and edges"),
    ],
)
def test_an_invalid_edge_list_is_rejected(tmp_path, text, complaint):
    (tmp_path / "g.txt").write_text(text)
    with pytest.raises(ValueError, match=complaint):
        MatrixConfig.of(schedule=tmp_path / "g.txt").check(3)


@pytest.mark.parametrize("edges", ["0,2\n1,2\n2,3\n", "0,2\n2,1\n1,3\n3,0\n", "1,2\n2,3\n3,4\n"])
def test_a_first_line_that_could_be_the_header_of_pandas_is_rejected(tmp_path, edges):
    (tmp_path / "g.csv").write_text(f"0,1\n{edges}")
    with pytest.raises(ValueError, match=r"g\.csv:1: got '0,1', which could be an edge or the header of pandas"):
        MatrixConfig.of(schedule=tmp_path / "g.csv").check(4)


@pytest.mark.parametrize("make", [nx.cycle_graph, nx.complete_graph, nx.path_graph, lambda n: nx.star_graph(n - 1)])
def test_the_usual_graphs_need_no_header(tmp_path, make):
    nx.write_edgelist(make(5), tmp_path / "g.csv", delimiter=",", data=False)
    found, expected = (MatrixConfig.of(schedule=one).matrix(0, 5) for one in (tmp_path / "g.csv", make(5)))
    np.testing.assert_allclose(found, expected)


@pytest.mark.parametrize("matrix", [[[0.9, 0.1], [0.1, 0.9]], PATH, np.full((4, 4), 0.25), np.eye(3)], ids=len)
@pytest.mark.parametrize("number_format", ["%.18e", "%.17g"])
def test_a_matrix_from_savetxt_is_no_edge_list(tmp_path, matrix, number_format):
    np.savetxt(tmp_path / "k.txt", matrix, number_format)
    np.testing.assert_allclose(MatrixConfig.of(schedule=tmp_path / "k.txt").matrix(0, len(matrix))[1:, 1:], matrix)


@pytest.mark.parametrize(("name", "text"), [("k.txt", "0 1\n1 0\n"), ("k.csv", "0,1\n0,1\n")])
def test_a_file_with_two_readings_is_rejected(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    with pytest.raises(ValueError, match="could be a mixing matrix or an edge list"):
        MatrixConfig.of(schedule=tmp_path / name).check(2)
