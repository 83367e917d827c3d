"""Rules for merging the outputs of a split batch's parts into the output of the full batch."""

import itertools
import operator
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.balancing.rows.batches import Batch

Comparison = tuple[str, float]
"""A comparison with a constant, as an operator name and a number. For example, ("ne", -100) means `x != -100`."""

_COMMON_PADDING_TESTS: tuple[Comparison, ...] = (("ne", -100), ("ne", -1), ("ne", 0))


class Divisor(NamedTuple):
    """A candidate denominator of a mean: the number of an input's elements that satisfy `comparison`.

    Attributes:
        leaf: index of that input among the batch's leaves; None to count the samples instead.
        comparison: None to sum the elements instead of counting them.
        is_shifted: whether each sample's first element is skipped, as for the labels of a causal language model.
    """

    leaf: int | None = None
    comparison: Comparison | None = None
    is_shifted: bool = False


class JoinKind(Enum):
    """How the parts' outputs are merged. If several kinds reproduce the unsplit output, the first one is used."""

    ROWS = auto()
    ZERO = auto()
    """The output was zero, so a sum cannot be told from a mean. The rule holds only while the output stays zero."""
    SAME = auto()
    SUM = auto()
    MEAN = auto()


class JoinRule(NamedTuple):
    """How to merge one output of a split batch.

    Attributes:
        dim: the output's batch dimension, along which the parts are concatenated.
        counts: for a mean, the candidate denominators that have matched in every check so far.
    """

    kind: JoinKind
    dim: int = 0
    counts: tuple[Divisor, ...] = ()

    def join(self, values: Sequence[Any], weights: Sequence[float] = ()) -> Any:
        if self.kind is JoinKind.ROWS:
            return torch.cat(list(values), self.dim)
        if self.kind is JoinKind.SUM:
            return sum(values[1:], values[0])
        if self.kind is JoinKind.MEAN:
            terms = [value * weight for value, weight in zip(values, weights, strict=True)]
            return sum(terms[1:], terms[0])
        return values[0]


class Divisors:
    """Computes each sample's contribution to the candidate denominators of a mean, such as its number of labels."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch
        self._leaves: dict[int, Any] = {}
        self._per_sample: dict[Divisor, list[float]] = {}

    def candidates(self, comparisons: Iterable[Comparison]) -> list[Divisor]:
        """Return the candidate denominators, given the comparisons that the model makes. Label counts come first."""
        counts = []
        for index, (leaf, dim) in enumerate(self._batch.pairs()):
            if not isinstance(leaf, Tensor) or dim is None or leaf.is_complex():
                continue
            tests: list[Comparison | None] = [*comparisons, None]
            if not leaf.is_floating_point():
                tests = list(dict.fromkeys([*_COMMON_PADDING_TESTS, *tests]))
            shifts = (True, False) if leaf.dim() > 1 and not leaf.is_floating_point() else (False,)
            counts += [Divisor(index, test, is_shifted) for test in tests for is_shifted in shifts]
        counts.sort(key=lambda count: count.comparison != _COMMON_PADDING_TESTS[0] or self.is_even(count))
        return [*counts, Divisor()]

    def of_rows(self, count: Divisor) -> list[float]:
        """Return each sample's contribution to a denominator."""
        if count.leaf is None:
            return [1.0] * self._batch.rows
        if count not in self._per_sample:
            if count.leaf not in self._leaves:  # NumPy is much faster than torch for such small arrays
                leaf = self._batch.tree.leaves[count.leaf].detach().cpu()
                array = (leaf.double() if leaf.is_floating_point() else leaf).numpy()
                self._leaves[count.leaf] = array.swapaxes(0, self._batch.dims[count.leaf] or 0)
            values = self._leaves[count.leaf][:, 1:] if count.is_shifted else self._leaves[count.leaf]
            if count.comparison is not None:
                values = getattr(operator, count.comparison[0])(values, count.comparison[1])
            self._per_sample[count] = values.sum(tuple(range(1, values.ndim)), dtype=float).tolist()
        return self._per_sample[count]

    def is_even(self, count: Divisor) -> bool:
        return len(set(self.of_rows(count))) == 1

    def weights(self, count: Divisor, parts: Sequence[range]) -> list[float] | None:
        """Return each part's weight in a mean, or None if a part has no elements to average over."""
        rows = self.of_rows(count)
        totals = [sum(rows[part.start : part.stop]) for part in parts]
        return [total / sum(totals) for total in totals] if all(total > 0 for total in totals) else None

    def dispute(
        self, rules: Iterable[JoinRule], parts: Sequence[range], tolerance: float
    ) -> tuple[Divisor, Divisor] | None:
        """Return two denominators that both matched so far but would weight these parts differently, or None."""
        for rule in rules:
            weights = [(count, self.weights(count, parts) or [0.0] * len(parts)) for count in rule.counts]
            for (first, expected), (other, found) in itertools.product(weights[:1], weights[1:]):
                if any(abs(one - two) > tolerance * one for one, two in zip(expected, found, strict=True)):
                    return first, other
        return None
