"""The rules by which the outputs of the parts of a batch make the output of the whole."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.balancing.rows.batches import Batch

Comparison = tuple[str, float]
"""The name of an operator, and the number with which it compares."""

_USUAL_PADDING: tuple[Comparison, ...] = (("ne", -100), ("ne", -1), ("ne", 0))


class Divisor(NamedTuple):
    """What a mean may be divided by: the elements of an input that pass a comparison, or without one their sum.

    Attributes:
        leaf: of the batch; None to count the rows.
        is_shifted: whether the first element of each row is left out, as in the labels of a language model.
    """

    leaf: int | None = None
    comparison: Comparison | None = None
    is_shifted: bool = False


class JoinKind(Enum):
    """How an output is joined. If several kinds fit, the first one is right."""

    ROWS = auto()
    ZERO = auto()
    """Sums and means of zeros cannot be told apart, so the output has to stay zero."""
    SAME = auto()
    SUM = auto()
    MEAN = auto()


class JoinRule(NamedTuple):
    """How one output is joined.

    Attributes:
        dim: of the rows in the output.
        counts: all that have fitted a mean so far.
    """

    kind: JoinKind
    dim: int = 0
    counts: tuple[Divisor, ...] = ()

    def join(self, values: Sequence[Any], weights: Sequence[float] = ()) -> Any:
        """Return the output of the full batch."""
        if self.kind is JoinKind.ROWS:
            return torch.cat(list(values), self.dim)
        if self.kind is JoinKind.SUM:
            return sum(values[1:], values[0])
        if self.kind is JoinKind.MEAN:
            terms = [value * weight for value, weight in zip(values, weights, strict=True)]
            return sum(terms[1:], terms[0])
        return values[0]


class Divisors:
    """Computes the possible divisors of a mean, such as the number of labels, for each row of a batch."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch
        self._leaves: dict[int, Any] = {}
        self._rows: dict[Divisor, list[float]] = {}

    def candidates(self, comparisons: Iterable[Comparison]) -> list[Divisor]:
        """Return the divisors that a mean over this batch may have, given the model's comparisons; labels first."""
        counts = []
        for index, (leaf, dim) in enumerate(self._batch.pairs()):
            if not isinstance(leaf, Tensor) or dim is None or leaf.is_complex():
                continue
            tests: list[Comparison | None] = [*comparisons, None]
            if not leaf.is_floating_point():
                tests = list(dict.fromkeys([*_USUAL_PADDING, *tests]))
            shifts = (True, False) if leaf.dim() > 1 and not leaf.is_floating_point() else (False,)
            counts += [Divisor(index, test, is_shifted) for test in tests for is_shifted in shifts]
        counts.sort(key=lambda count: count.comparison != _USUAL_PADDING[0] or self.is_even(count))
        return [*counts, Divisor()]

    def of_rows(self, count: Divisor) -> list[float]:
        """Return how much each row adds to a divisor."""
        if count.leaf is None:
            return [1.0] * self._batch.rows
        if count not in self._rows:
            if count.leaf not in self._leaves:  # NumPy takes a fraction of torch's time for such small arrays
                leaf = self._batch.tree.leaves[count.leaf].detach().cpu()
                array = (leaf.double() if leaf.is_floating_point() else leaf).numpy()
                self._leaves[count.leaf] = array.swapaxes(0, self._batch.dims[count.leaf] or 0)
            values = self._leaves[count.leaf][:, 1:] if count.is_shifted else self._leaves[count.leaf]
            if count.comparison is not None:
                values = getattr(operator, count.comparison[0])(values, count.comparison[1])
            self._rows[count] = values.sum(tuple(range(1, values.ndim)), dtype=float).tolist()
        return self._rows[count]

    def is_even(self, count: Divisor) -> bool:
        """Return whether all rows have the same count."""
        return len(set(self.of_rows(count))) == 1

    def weights(self, count: Divisor, parts: Sequence[range]) -> list[float] | None:
        """Return the weight of each part in a mean, or None if one of them has nothing to take the mean of."""
        rows = self.of_rows(count)
        totals = [sum(rows[part.start : part.stop]) for part in parts]
        return [total / sum(totals) for total in totals] if all(total > 0 for total in totals) else None

    def dispute(
        self, rules: Iterable[JoinRule], parts: Sequence[range], tolerance: float
    ) -> tuple[Divisor, Divisor] | None:
        """Return two divisors that have both fitted a mean so far, but would weight these parts differently."""
        for rule in rules:
            weights = [(count, self.weights(count, parts) or [0.0] * len(parts)) for count in rule.counts]
            for (first, expected), (other, found) in itertools.product(weights[:1], weights[1:]):
                if any(abs(one - two) > tolerance * one for one, two in zip(expected, found, strict=True)):
                    return first, other
        return None
