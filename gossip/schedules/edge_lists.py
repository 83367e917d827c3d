"""Reads a topology from an edge list, which has one line for each edge of an undirected graph."""

import ast
import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gosgd.utils.errors import UserError, clip

EDGE_LIST_SUFFIXES = (".edgelist", ".edges")
_HEADERS = ("source", "target"), ("from", "to"), ("src", "dst")
_MISSING = re.compile(r"|nan|n/a|null|#.+", re.IGNORECASE)
_NUMBER_PATTERN = re.compile(r"([+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?) *(?:/ *([1-9]\d*)|(%))?")


class Line(NamedTuple):
    number: int
    cells: list[str]


class Edge(NamedTuple):
    """The names of two nodes, in which a whole number has only one spelling."""

    first: str
    second: str
    weight: Any


def parse_number(cell: str) -> float | None:
    """Parse a number, fraction or percentage. Entries are small, so a comma is never a thousands separator."""
    match = _NUMBER_PATTERN.fullmatch(cell.replace(",", "."))
    if match is None:
        return None
    number, denominator, percent = match.groups()
    return float(number) / (100 if percent else float(denominator or 1))


def is_fraction(cell: str) -> bool:
    return not (parse_number(cell) or 0.0).is_integer()


def node_columns(header: Sequence[str]) -> tuple[int, int] | None:
    """Return the columns of the two nodes, if a line has their usual names."""
    names = [cell.casefold() for cell in header]
    return next(((names.index(a), names.index(b)) for a, b in _HEADERS if a in names and b in names), None)


def split_edge_list(text: str) -> Iterator[Line]:
    """Yield each line that is not a comment. A dictionary of an edge's attributes is one cell."""
    for number, line in enumerate(text.splitlines(), 1):
        nodes, brace, attributes = line.partition("#")[0].partition("{")
        if (cells := re.findall(r'"[^"]+"|[^\s,;|"\x1a]+', nodes)) and not line.startswith("%"):
            cells = [cell.strip('"') for cell in cells]
            yield Line(number, [*cells, brace + attributes] if brace else cells)


def parse_edge_list(path: Path, lines: Iterable[Line], workers: int) -> list[Edge]:
    """Return the edges of lines that each have two nodes, and optionally a weight or a dictionary.

    Raises `UserError` for any other line, which networkx would skip, and as soon as there are too many nodes.
    """
    edges, nodes = [], set()
    rows = _without_header(_without_column_numbers(path, list(lines), workers))
    for number, cells in _without_counts(path, rows, workers):
        if (edge := _parse_edge(cells)) is None:
            raise UserError(
                f"{path}:{number}: got {clip(' '.join(cells), 60)!r}, expected the two nodes of an edge, such as 0 1;"
                " save a mixing matrix as a .csv, .txt or .npy file"
            )
        edges.append(edge)
        nodes |= {edge.first, edge.second}
        if len(nodes) > workers:
            raise UserError(
                f"{path}:{number}: got more than {workers} nodes ({clip(', '.join(sorted(nodes)), 80)}), expected one"
                " for each worker; change the graph or the number of workers"
            )
    return edges


def nodes_of(edges: Iterable[Edge]) -> set[str]:
    return {node for edge in edges for node in (edge.first, edge.second)}


def to_graph(edges: Iterable[Edge]) -> Any:
    import networkx  # slow to import

    graph = networkx.Graph()
    for first, second, weight in edges:
        if not graph.has_edge(first, second) or weight != 1:  # a repeated edge must not hide a weight
            graph.add_edge(first, second, weight=weight)
    return graph


def _parse_edge(cells: Sequence[str]) -> Edge | None:
    if len(cells) not in (2, 3) or any(is_fraction(cell) or _MISSING.fullmatch(cell) for cell in cells[:2]):
        return None
    weight = 1 if len(cells) == 2 else parse_number(cells[2])
    if cells[-1].startswith("{"):
        with contextlib.suppress(ValueError, SyntaxError, AttributeError, TypeError):
            weight = ast.literal_eval(cells[-1].strip()).get("weight", 1)
    return None if weight is None else Edge(_node(cells[0]), _node(cells[1]), weight)


def _node(cell: str) -> str:
    """`numpy.savetxt` writes the node 1 as 1.000e+00."""
    if cell.isdecimal():
        return cell.lstrip("0") or "0"
    return cell if (number := parse_number(cell)) is None else str(int(number))


def _is_numbered(cells: Sequence[str]) -> bool:
    return all(parse_number(cell) is not None for cell in cells[:2])


def _without_column_numbers(path: Path, lines: list[Line], workers: int) -> list[Line]:
    """Drop the header that pandas gives to unnamed columns. The same line 0,1 begins most lists without a header."""
    if path.suffix.lower() != ".csv" or len(lines) < 2 or lines[0].cells != ["0", "1"]:
        return lines
    edges = [edge for line in lines[1:] if (edge := _parse_edge(line.cells)) is not None]
    if len(edges) < len(lines) - 1 or len(nodes := nodes_of(edges)) != workers:
        return lines
    if nodes.isdisjoint(lines[0].cells):
        return lines[1:]
    import networkx  # slow to import

    graph = to_graph(edges)
    if graph.has_edge("0", "1") or not networkx.is_connected(graph):
        return lines
    graph.add_edge("0", "1")
    if len(graph) == workers and networkx.is_regular(graph):  # the edge completes a ring, a torus or a hypercube
        return lines
    raise UserError(
        f"{path}:{lines[0].number}: got '0,1', which could be an edge or the header of pandas, expected only one"
        " reading; put the line source,target before an edge, or in place of the header"
    )


def _without_header(lines: list[Line]) -> list[Line]:
    """Drop titles and a header. Of a table with a header, keep only the nodes and the weight."""
    named = (index for index, line in enumerate(lines) if node_columns(line.cells))
    if (start := next(named, None)) is not None and not any(_is_numbered(line.cells) for line in lines[:start]):
        header, rows = lines[start].cells, [line for line in lines[start:] if line.cells != lines[start].cells]
        columns = [*(node_columns(header) or ())]
        columns += [index for index, name in enumerate(header) if name.casefold() == "weight"][:1]
        has_index = "" not in header and all(len(cells) == len(header) + 1 for _, cells in rows)
        if has_index and [cells[0] for _, cells in rows] == [str(index) for index in range(len(rows))]:
            rows = [Line(number, cells[1:]) for number, cells in rows]
        return [
            Line(number, [cells[column] for column in columns if column < len(cells)] + cells[len(header) :])
            for number, cells in rows
        ]
    if lines and lines[0].cells == ["", "0", "1"]:  # pandas has numbered the rows and the columns
        return [Line(number, cells[1:]) for number, cells in lines[1:]]
    start = next((index for index, line in enumerate(lines) if _is_numbered(line.cells)), 0)
    has_no_node = all(parse_number(cell) is None for line in lines[:start] for cell in line.cells[:2])
    if not has_no_node or not all(_is_numbered(line.cells) for line in lines[start:]):
        return lines
    has_index = start > 0 and not lines[start - 1].cells[0]
    return [Line(number, cells[has_index:]) for number, cells in lines[start:]]


def _without_counts(path: Path, lines: list[Line], workers: int) -> list[Line]:
    """Drop a first line with the number of nodes, of edges, or both."""
    if len(lines) < 2:
        return lines
    (number, cells), *rest = lines
    counts = [_node(cell) for cell in cells if not is_fraction(cell)]
    nodes, edges = str(workers), str(len(rest))
    if len(counts) < len(cells) or counts not in ([nodes], [edges], [nodes, edges], [nodes, nodes, edges]):
        return lines
    if len(counts) != 2:
        return rest
    pairs = [{_node(cell) for cell in line.cells[:2]} for line in rest]
    named = set().union(*pairs)
    if len(named) < workers:
        return lines
    if named.issuperset(counts) and nodes != edges and set(counts) not in pairs:
        raise UserError(
            f"{path}:{number}: got {' '.join(cells)!r}, which could be an edge or the numbers of nodes and edges; put #"
            " before it, or move the edge to another line"
        )
    return rest
