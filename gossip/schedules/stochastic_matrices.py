"""Validates that a user's matrix is row- or column-stochastic, and converts it to a mixing operation."""

import re
import sys
from typing import Any

import numpy as np
from torch import Tensor

from gosgd.gossip.communication_matrices import Matrix, Mix, PushSumMix, all_close_to_one
from gosgd.gossip.schedules.graphs import metropolis
from gosgd.utils.errors import UserError

_WHOLE_NUMBER = re.compile(r"-?\d+(\.0*)?")


def is_networkx_graph(given: Any) -> bool:
    """Return whether the value is a networkx graph, without importing networkx."""
    return "networkx" in sys.modules and isinstance(given, sys.modules["networkx"].Graph)


def _graph_to_matrix(graph: Any, where: str) -> Matrix:
    """Return Metropolis weights for an undirected graph, or uniform push-sum weights for a directed graph.

    Nodes that are labelled with numbers, also as text, get their ranks in ascending order. Otherwise ranks follow the
    order of `graph.nodes`.
    """
    if any(weight != 1 for *_, weight in graph.edges(data="weight", default=1)):
        raise UserError(
            f"{where}: got a graph with edge weights, expected an unweighted graph; remove the weights, or pass the"
            " mixing matrix as an array"
        )
    num_nodes = len(graph)
    is_numbered = all(_WHOLE_NUMBER.fullmatch(str(node)) for node in graph.nodes)
    nodes = sorted(graph.nodes, key=float) if is_numbered else graph.nodes
    rank_by_node = {node: rank for rank, node in enumerate(nodes)}
    edges = [(rank_by_node[sender], rank_by_node[receiver]) for sender, receiver in graph.edges()]
    if not graph.is_directed():
        return metropolis(edges, num_nodes)
    matrix = np.eye(num_nodes)
    for sender, receiver in edges:
        matrix[receiver, sender] = 1
    matrix /= matrix.sum(0)
    return matrix


def as_array(given: Any, where: str, workers: int) -> Matrix:
    """Convert an array, tensor, networkx graph or list of these to a float64 array."""
    if is_networkx_graph(given):
        if len(given) != workers:  # the later shape check would mistake one extra node for the parameter server
            raise UserError(f"{where}: got a graph of {len(given)} nodes, expected {workers}, one for each worker")
        return _graph_to_matrix(given, where)
    if isinstance(given, list | tuple) and any(map(is_networkx_graph, given)):
        given = [as_array(item, where, workers) for item in given]
    try:
        array = given.detach().cpu().double().numpy() if isinstance(given, Tensor) else np.asarray(given)
        if np.iscomplexobj(array):
            raise TypeError("its entries are complex")
        return np.array(array, np.float64)
    except (TypeError, ValueError) as error:
        raise UserError(f"{where}: got {type(given).__name__}, expected a matrix of numbers: {error}") from None


def to_mixing_op(given: Any, workers: int, where: str) -> Mix:
    """Validate a user's matrix, and wrap it in `Mix` if it is row-stochastic or in `PushSumMix` otherwise."""
    matrix = validate_matrix(given, workers, where)
    return (Mix if all_close_to_one(matrix.sum(1)) else PushSumMix)(range(workers + 1), matrix)


def validate_matrix(given: Any, workers: int, where: str) -> Matrix:
    """Validate a user's mixing matrix, and rescale its rows (for push-sum, its columns) to sum to exactly 1.

    Rounding errors would otherwise accumulate: with float32 entries of 1/3, the weights would grow by 3% in a million
    steps. The result is float64 with shape [workers + 1, workers + 1]; row 0 is for the central (server) weights.

    Raises:
        UserError: the shape is wrong, an entry is negative or not finite, or neither rows nor columns sum to 1.
    """
    matrix = as_array(given, where, workers)
    if matrix.shape == (workers, workers):
        padded = np.eye(workers + 1)
        padded[1:, 1:] = matrix
        matrix = padded
    if matrix.shape != (workers + 1, workers + 1):
        shapes = f"[{workers + 1}, {workers + 1}] (row 0 for the central variable) or [{workers}, {workers}]"
        raise UserError(f"{where}: got a matrix of shape {list(matrix.shape)}, expected {shapes} for {workers} workers")
    if not np.isfinite(matrix).all() or (matrix < 0).any():
        row, column = np.argwhere(~(np.isfinite(matrix) & (matrix >= 0)))[0].tolist()
        raise UserError(f"{where}: got {matrix[row, column]:g} in row {row}, column {column}, expected 0 or more")
    row_sums, column_sums = matrix.sum(1), matrix.sum(0)
    if all_close_to_one(row_sums):
        matrix /= row_sums[:, None]
    elif all_close_to_one(column_sums) and not Mix(range(workers + 1), matrix).uses_center:
        if not row_sums.all():
            raise UserError(
                f"{where}: got only zeros in row {np.argmin(row_sums)}, so this worker would lose all its push-sum"
                " weight; give the row a positive entry on the diagonal"
            )
        matrix /= column_sums
    else:
        row = int(np.argmax(np.abs(row_sums - 1)))
        raise UserError(
            f"{where}: got a sum of {row_sums[row]:.7g} in row {row}, expected 1 (a row-stochastic matrix); divide"
            " each row by its sum, or for push-sum, each column of a [workers, workers] matrix by its sum"
        )
    return matrix
