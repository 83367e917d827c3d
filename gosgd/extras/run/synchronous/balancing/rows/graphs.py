"""Walks the graph of autograd."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from torch import Tensor


def nodes_behind(roots: Iterable[Tensor], ends: Iterable[Tensor] = ()) -> Iterator[Any]:
    """Yield each node through which a backward pass from some tensors goes, before it reaches one of the `ends`."""
    seen = {None, *(end.grad_fn for end in ends)}
    stack: list[Any] = [root.grad_fn for root in roots]
    while stack:
        if (node := stack.pop()) not in seen:
            seen.add(node)
            yield node
            stack += [following for following, _ in node.next_functions]


class Graph(NamedTuple):
    """The graph of one pass through a module.

    Attributes:
        signature: stays the same while the pass has the same kinds of operations, however often it repeats them.
        leaves: the tensors that get a gradient, except for the inputs.
    """

    signature: int
    leaves: list[Tensor]

    @classmethod
    def between(cls, inputs: list[Tensor], outputs: list[Tensor]) -> Graph:
        """Read the graph of a pass."""
        edges, of_inputs = set(), {id(one) for one in inputs}
        leaves = [one for one in outputs if one.requires_grad and one.is_leaf]
        for node in nodes_behind(outputs, inputs):
            if (leaf := getattr(node, "variable", None)) is not None:
                leaves.append(leaf)
            edges.update([(type(node), type(following)) for following, _ in node.next_functions])
        return cls(hash(frozenset(edges)), [leaf for leaf in leaves if id(leaf) not in of_inputs])
