"""Finds the batch dimension in a module's inputs, and selects samples along it."""

import copy
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from gosgd.extras.run.trees import Tree

Inputs = tuple[tuple[Any, ...], dict[str, Any]]
"""The `(args, kwargs)` of a module call."""

_MAX_RECORD_LENGTH = 4
"""A longer list probably has one item per sample, rather than being a record such as (inputs, targets)."""


class Source(NamedTuple):
    """A guess of where to read the batch size from in a module's inputs.

    Attributes:
        dim: the batch dimension of the tensors; None to use the length of the first list instead.
        cuts_lists: whether lists whose length equals the batch size have one item per sample, and are split too.
    """

    dim: int | None
    cuts_lists: bool


class Batch:
    """A module's inputs with a guess of their batch dimensions, which the sample-independence check must confirm.

    Args:
        dims: the batch dimension of each leaf, or None if it has none. By default, 0 or 1 if its size matches.

    Attributes:
        rows: the batch size; 0 if the inputs have no batch dimension.
    """

    def __init__(self, inputs: Inputs, source: Source, dims: Sequence[int | None] | None = None) -> None:
        self.source = source
        self.rows = rows = _guess_batch_size(inputs, source.dim)

        def has_rows(value: Any) -> bool:
            return (
                type(value) in (list, tuple) and len(value) == rows and value is not inputs and value is not inputs[0]
            )

        self.tree = Tree(inputs, has_rows) if source.cuts_lists else Tree(inputs)
        self.dims = tuple(map(self._dim_of, self.tree.leaves)) if dims is None else tuple(dims)

    def _dim_of(self, leaf: Any) -> int | None:
        shape, first = _shape(leaf), self.source.dim or 0
        return next((dim for dim in (first, 1 - first) if shape[dim : dim + 1] == (self.rows,)), None)

    @property
    def structure(self) -> tuple[Any, ...] | None:
        """The inputs' nesting and types, as the cache key of the independence check. None if `dims` do not match."""
        leaves = self.tree.leaves
        if len(leaves) != len(self.dims):
            return None
        if any(dim is not None and _shape(leaf)[dim : dim + 1] != (self.rows,) for leaf, dim in self.pairs()):
            return None
        kinds = [(one.dtype, one.dim(), one.requires_grad) if isinstance(one, Tensor) else type(one) for one in leaves]
        return self.tree.skeleton, *kinds

    def pairs(self) -> Iterator[tuple[Any, int | None]]:
        return zip(self.tree.leaves, self.dims, strict=True)

    @property
    def inputs(self) -> Inputs:
        """The full inputs, built from the original tensors without copying them."""
        inputs: Inputs = self.tree.build(self.tree.leaves)
        return inputs

    def take(self, rows: range) -> Inputs:
        inputs: Inputs = self.tree.build([_take(leaf, dim, rows) for leaf, dim in self.pairs()])
        return inputs

    def subset(self, rows: list[int]) -> Batch:
        return self._with_leaves([_take(leaf, dim, rows) for leaf, dim in self.pairs()], len(rows))

    def replaced(self, change: Callable[[Tensor], Tensor]) -> Batch:
        """Return a batch with `change` applied to every tensor, including those in per-sample lists."""
        return self._with_leaves(Tree(self.tree.leaves).with_tensors(change), self.rows)

    def _with_leaves(self, leaves: Sequence[Any], rows: int) -> Batch:
        other = copy.copy(self)
        other.tree, other.rows = self.tree.with_leaves(leaves), rows
        return other


def guesses(inputs: Inputs) -> list[Batch]:
    """Return the plausible choices of batch dimensions for the inputs, most likely first."""
    of_list = Source(None, True)
    sources = [Source(dim, cuts_lists) for dim in (0, 1) for cuts_lists in (False, True)]
    if _guess_batch_size(inputs, 0) > _MAX_RECORD_LENGTH:
        sources[:2] = sources[1::-1]
    sources = [of_list, *sources] if _guess_batch_size(inputs, None) > _MAX_RECORD_LENGTH else [*sources, of_list]
    batches: dict[Any, Batch] = {}
    for source in sources:
        batch = Batch(inputs, source)
        # Also try leaving tensors unsplit that match the batch size only in another dimension, perhaps by chance.
        strict = Batch(inputs, source, [dim if dim == (source.dim or 0) else None for dim in batch.dims])
        for one in (batch, strict):
            if one.rows and any(dim is not None for dim in one.dims):
                batches.setdefault((one.rows, one.tree.skeleton, one.dims), one)
    return list(batches.values())


def _guess_batch_size(inputs: Inputs, dim: int | None) -> int:
    if dim is None:
        return _first_length([*inputs[0], *inputs[1].values()])
    sizes = Counter(shape[dim] for leaf in Tree(inputs).leaves if len(shape := _shape(leaf)) > dim)
    return max(sizes, key=sizes.__getitem__, default=0)


def _first_length(values: Sequence[Any]) -> int:
    """Return the length of the first list, looking inside records such as (images, targets) first."""
    for value in values:
        items = list(value.values()) if isinstance(value, Mapping) else value
        if isinstance(items, list | tuple):
            is_record = isinstance(value, Mapping) or len(items) <= _MAX_RECORD_LENGTH
            if length := (_first_length(items) if is_record else 0) or (len(items) if items is value else 0):
                return length
    return 0


def _shape(leaf: Any) -> tuple[int, ...]:
    if isinstance(leaf, Tensor | np.ndarray):
        return tuple(leaf.shape)
    return (len(leaf),) if isinstance(leaf, list | tuple) else ()


def _take(leaf: Any, dim: int | None, rows: range | list[int]) -> Any:
    if dim is None:
        return leaf
    if isinstance(leaf, list | tuple):
        return type(leaf)(leaf[row] for row in rows)
    part = leaf[(slice(None),) * dim + (slice(rows.start, rows.stop) if isinstance(rows, range) else rows,)]
    # The model may call `view`, which needs contiguous memory.
    return part.contiguous() if dim and isinstance(part, Tensor) else part
