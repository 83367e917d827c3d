"""Reads a topology from an edge list, which has one line for each edge of an undirected graph."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from gosgd.utils.errors import UserError, clip

EDGE_LIST_SUFFIXES = (".edgelist", ".edges", ".txt")
_HEADERS = {("source", "target"), ("from", "to"), ("src", "dst")}


def is_edge_list_header(cells: Sequence[str]) -> bool:
    return tuple(cell.casefold() for cell in cells[:2]) in _HEADERS


def split_edge_list(text: str) -> Iterable[tuple[int, list[str]]]:
    """Yield the number and the cells of each line that is not a comment. A third cell has the edge's attributes."""
    for number, line in enumerate(text.splitlines(), 1):
        nodes, brace, attributes = line.partition("#")[0].partition("{")
        if (cells := nodes.replace(",", " ").replace(";", " ").split()) and not line.startswith("%"):
            yield number, [*cells, brace + attributes] if brace else cells


def parse_edge_list(path: Path, lines: Iterable[tuple[int, list[str]]], workers: int) -> Any:
    """Return the networkx graph of numbered lines, each with two nodes and optionally a weight or a dictionary.

    Raises `UserError` for any other line, which networkx would skip, and as soon as there are too many nodes.
    """
    import networkx  # slow to import

    graph = networkx.Graph()
    for index, (number, cells) in enumerate(lines):
        if index == 0 and is_edge_list_header(cells):
            continue
        attributes: Any = True if cells[-1].startswith("{") else [("weight", float)]
        try:
            if len(cells) not in (2, 3):
                raise ValueError
            graph.update(networkx.parse_edgelist(["\0".join(cells)], None, "\0", data=attributes))
        except TypeError, ValueError:
            raise UserError(
                f"{path}:{number}: got {clip(' '.join(cells), 60)!r}, expected the two nodes of an edge, such as 0 1;"
                " save a mixing matrix as a .csv or .npy file"
            ) from None
        if len(graph) > workers:
            raise UserError(
                f"{path}:{number}: got more than {workers} nodes, expected one for each worker; change the graph or the"
                " number of workers"
            )
    return graph
