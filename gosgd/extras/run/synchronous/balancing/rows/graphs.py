"""Utilities for traversing the autograd graph."""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from torch import Tensor


def nodes_behind(roots: Iterable[Tensor], ends: Iterable[Tensor] = ()) -> Iterator[Any]:
    """Yield the autograd nodes that a backward pass from `roots` visits, stopping at the tensors in `ends`."""
    seen = {None, *(end.grad_fn for end in ends)}
    stack: list[Any] = [root.grad_fn for root in roots]
    while stack:
        if (node := stack.pop()) not in seen:
            seen.add(node)
            yield node
            stack += [following for following, _ in node.next_functions]


class Graph(NamedTuple):
    """A summary of the autograd graph of one forward pass through a module.

    Attributes:
        signature: a hash of the kinds of operations and their connections, regardless of how often they repeat.
        leaves: the leaf tensors that receive a gradient, excluding the inputs.
    """

    signature: int
    leaves: list[Tensor]

    @classmethod
    def between(cls, inputs: list[Tensor], outputs: list[Tensor]) -> Graph:
        edges, of_inputs = set(), {id(one) for one in inputs}
        leaves = [one for one in outputs if one.requires_grad and one.is_leaf]
        for node in nodes_behind(outputs, inputs):
            if (leaf := getattr(node, "variable", None)) is not None:
                leaves.append(leaf)
            edges.update([(type(node), type(following)) for following, _ in node.next_functions])
        return cls(hash(frozenset(edges)), [leaf for leaf in leaves if id(leaf) not in of_inputs])
