"""The sample-independence check, which tests whether a module's batch can be split, and how to merge the outputs.

A few samples are computed together on this rank, then on each fast rank, then in two parts on this rank. The outputs
and gradients must agree.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.balancing.rows.batches import Batch, Inputs
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation
from gosgd.extras.run.synchronous.balancing.rows.joining import Divisor, Divisors, JoinKind, JoinRule
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.balancing.rows.probe import ROWS, Probe, run_probe
from gosgd.extras.run.synchronous.balancing.rows.sketches import sketch
from gosgd.extras.run.trees import Tree
from gosgd.gossip.runtime.devices.out_of_memory import is_out_of_memory
from gosgd.utils.safeguard import describe_error

_FIRST_PART_SIZES = {13: 4, 7: 2, 5: 2, 3: 1, 2: 1, 1: 1}
"""Maps each batch size that the check may use to the size of its first part.

The batch sizes are primes, so other dimensions are rarely multiples of them. The two parts differ in size where
possible, so that a mean weighted by sample count can be told from an unweighted one.
"""
_TOLERANCE_POWER = 0.6
"""The relative tolerance is machine epsilon to this power: 4e-10 in float64, 7e-5 in float32, 5% in bfloat16."""
_GRADIENT_FLOOR = 0.03
"""When comparing gradients, norms below this fraction of the largest are rounded up, to tolerate rounding errors."""


class Trial(NamedTuple):
    """The inputs and settings with which a fast rank repeats the sample-independence check's pass."""

    inputs: Inputs
    rows: int
    with_autocast: bool


class Summary(NamedTuple):
    """Random projections of a pass's outputs and gradients, which two ranks use to compare their results."""

    skeleton: bytes
    sketches: list[Tensor]
    precision: float


@dataclass
class ExperimentResult:
    """The result of a successful sample-independence check.

    Attributes:
        batch: the inputs, with the batch dimensions that the check confirmed.
        skeleton: the structure of the output; see `Tree`.
        rules: how to merge each leaf of the output.
        differences: see `Probe`.
        sizes: full-batch size in bytes of each per-sample output that could be fetched lazily, by leaf index.
    """

    batch: Batch
    skeleton: bytes
    rules: list[JoinRule]
    tolerance: float
    differences: set[str]
    sizes: dict[int, int]


AskHelpers = Callable[[Trial, Callable[[Summary], bool]], None]
"""Runs a trial on the fast ranks, and raises `NotDivisibleError` if the given predicate rejects a result."""


def run_trial(call: Computation, trial: Trial) -> Probe:
    """Run the forward and backward pass of the sample-independence check on all of the trial's samples at once."""

    def row_dim(index: int, output: Tensor) -> int | None:
        """Guess an output's batch dimension, which may have been flattened with another dimension.

        A wrong guess for a large output makes the sample-independence check fail.
        """
        multiples = [dim for dim, size in enumerate(output.shape) if size % trial.rows == 0]
        return min(multiples, key=lambda dim: output.shape[dim] != trial.rows, default=None)

    return run_probe(call, trial.inputs, lambda inputs: inputs, row_dim, trial.with_autocast)


def summarize(probe: Probe) -> Summary:
    outputs = [_finite(sketch(torch.as_tensor(one, device="cpu")))[None].double() for one in probe.leaves]
    return Summary(probe.skeleton, [*outputs, *probe.gradients.values()], probe.precision)


class Experiment:
    """Tests on a few samples whether a module gives the same outputs and gradients for a split and an unsplit batch.

    Args:
        fits: the fraction of a batch that is known to fit in this rank's memory.
        dispute: two candidate denominators of a mean. The samples are chosen so that the check can tell them apart.
    """

    def __init__(
        self, call: Computation, ask_helpers: AskHelpers, fits: float, dispute: tuple[Divisor, Divisor] | None
    ) -> None:
        self._call = call
        self._ask_helpers = ask_helpers
        self._fits = fits
        self._dispute = dispute

    def run(self, guesses: Sequence[Batch]) -> ExperimentResult:
        """Return the result for the first guess that passes the check. If none does, raise the first guess's error."""
        errors = []
        for batch in guesses:
            try:
                return self._try_sizes(batch)
            except NotDivisibleError as error:
                if not error.allows_batches or batch.rows == 1:
                    raise
                errors.append(NotDivisibleError(str(error), allows_batches=True))
            except Exception as error:  # raised by the user's model, which may not accept the smaller inputs
                errors.append(
                    NotDivisibleError(
                        f"fails the sample-independence check on a smaller batch ({describe_error(error)})"
                    )
                )
        raise errors[0] if errors else NotDivisibleError("has no input with a batch dimension")

    def _try_sizes(self, batch: Batch) -> ExperimentResult:
        max_samples = min(
            batch.rows, max(5 if batch.rows >= 8 else 3, batch.rows // 4), max(3, round(self._fits * batch.rows))
        )
        for rows in [size for size in _FIRST_PART_SIZES if size <= max_samples and (size > 1 or max_samples == 1)]:
            try:
                return self._try(batch, batch.subset(self._choose_samples(batch, rows)))
            except Exception as error:
                if not is_out_of_memory(error):
                    raise
        raise NotDivisibleError(
            "leaves no memory for the sample-independence check, which tests whether its batches can be split"
        )

    def _choose_samples(self, batch: Batch, rows: int) -> list[int]:
        """Choose the samples so that the candidate denominators of a mean give the two parts different weights."""
        divisors = Divisors(batch)
        one, other = (divisors.of_rows(count) for count in self._dispute or (divisors.candidates(())[0], Divisor()))
        order = sorted(range(batch.rows), key=lambda row: (one[row] == 0, one[row] / (other[row] or 1e-9)))
        # Avoid samples without labels, whose mean may be undefined.
        order = order[: max(rows, sum(count != 0 for count in one))]
        first = _FIRST_PART_SIZES[rows]
        return order[:first] + order[len(order) - rows + first :]

    def _try(self, batch: Batch, subset: Batch) -> ExperimentResult:
        trial = Trial(subset.inputs, subset.rows, with_autocast=False)
        try:
            whole = run_trial(self._call, trial)
        except RuntimeError as error:  # retry with autocast, which half-precision inputs or kernels may need
            if is_out_of_memory(error):
                raise
            whole = None
        if whole is None:
            trial = trial._replace(with_autocast=True)
            whole = run_trial(self._call, trial)
        own = summarize(whole)
        self._ask_helpers(trial, lambda other: _summaries_match(own, other))
        if subset.rows == 1:
            raise NotDivisibleError("gets batches of one sample, which cannot be split", allows_batches=True)
        first = _FIRST_PART_SIZES[subset.rows]
        ranges = range(first), range(first, subset.rows)
        parts = [self._run_part(subset, rows, trial, whole) for rows in ranges]
        comparison = _Comparison(whole, parts, Divisors(subset), ranges)
        rules = comparison.rules()
        sizes = {
            index: size * batch.rows // subset.rows
            for index, size in whole.sizes.items()
            if rules[index].kind is JoinKind.ROWS and whole.leaves[index].is_floating_point()
        }
        return ExperimentResult(batch, whole.skeleton, rules, comparison.tolerance, whole.differences, sizes)

    def _run_part(self, subset: Batch, rows: range, trial: Trial, whole: Probe) -> Probe:
        def select(inputs: Inputs) -> Inputs:
            new = dict(zip(map(id, Tree(trial.inputs).tensors), Tree(inputs).tensors, strict=True))
            return subset.replaced(lambda one: new[id(one)]).take(rows)

        return run_probe(
            self._call, trial.inputs, select, lambda index, _: whole.row_dims.get(index), trial.with_autocast
        )


def _summaries_match(own: Summary, other: Summary) -> bool:
    tolerance = max(own.precision, other.precision) ** _TOLERANCE_POWER
    if own.skeleton != other.skeleton or [one.shape for one in own.sketches] != [one.shape for one in other.sketches]:
        return False
    return all(_sketches_match(*pair, tolerance) for pair in zip(own.sketches, other.sketches, strict=True))


def _finite(tensor: Tensor) -> Tensor:
    """Replace NaNs and infinities, such as those of attention masks, with zeros."""
    return tensor.nan_to_num(0.0, 0.0, 0.0) if tensor.is_floating_point() else tensor


def _sketches_match(expected: Tensor, found: Tensor, tolerance: float, least: Tensor | float = 0.0) -> bool:
    """Return whether two stacks of sketches match, each sketch within a tolerance relative to its own norm."""
    if not len(expected):
        return True
    sizes = expected.norm(dim=1).clamp(min=least)
    return bool(((expected - found).norm(dim=1) <= tolerance * sizes.clamp(min=_GRADIENT_FLOOR * sizes.max())).all())


class _Comparison:
    """Finds, for each output, the rule that merges the parts' results into the result of the unsplit batch."""

    def __init__(self, whole: Probe, parts: Sequence[Probe], counter: Divisors, ranges: Sequence[range]) -> None:
        self._whole = whole
        self._parts = parts
        self._counter = counter
        self._ranges = ranges
        self.tolerance = max(one.precision for one in (whole, *parts)) ** _TOLERANCE_POWER

    def rules(self) -> list[JoinRule]:
        """Return each output's merge rule. Raise `NotDivisibleError` if no rule fits an output or the gradients."""
        whole, reason = self._whole, "has an output that depends on the other samples in the batch"
        if any(part.skeleton != whole.skeleton for part in self._parts):
            raise NotDivisibleError(reason, allows_batches=True)
        rules = []
        for index, output in enumerate(whole.leaves):
            if (rule := self._rule_of(index)) is None:
                raise NotDivisibleError(
                    f"{reason}: {'a tensor' if _has_dims(output) else 'a number'}", allows_batches=True
                )
            rules.append(rule)
        if not self._gradients_match(ROWS, JoinRule(JoinKind.SUM), ()):
            raise NotDivisibleError("has gradients that depend on the other samples in the batch", allows_batches=True)
        return rules

    def _rule_of(self, index: int) -> JoinRule | None:
        rule = next((one for one in self._simple_rules(index) if self._fits(index, one, ())), None)
        output = self._whole.leaves[index]
        if rule is not None or not (isinstance(output, Tensor) and output.is_floating_point()):
            return rule
        counts = []
        for count in self._counter.candidates(self._whole.comparisons):
            weights = self._counter.weights(count, self._ranges)
            if weights is not None and self._fits(index, JoinRule(JoinKind.MEAN), weights):
                counts.append(count)
        return JoinRule(JoinKind.MEAN, counts=tuple(counts)) if counts else None

    def _simple_rules(self, index: int) -> Iterator[JoinRule]:
        output, first = self._whole.leaves[index], self._parts[0].leaves[index]
        if isinstance(output, Tensor) and output.shape != first.shape:
            yield from (JoinRule(JoinKind.ROWS, dim) for dim in range(output.dim()))
            return
        values = torch.as_tensor(output, device="cpu")
        is_same = all(torch.equal(torch.as_tensor(part.leaves[index], device="cpu"), values) for part in self._parts)
        gradient = self._whole.gradients.get(index)
        if is_same and not values.any() and (gradient is None or not gradient.any()):
            yield JoinRule(JoinKind.ZERO)
        if is_same and values.any():
            yield JoinRule(JoinKind.SAME)
        if isinstance(output, Tensor | int):
            yield JoinRule(JoinKind.SUM)

    def _fits(self, index: int, rule: JoinRule, weights: Sequence[float]) -> bool:
        output, values = self._whole.leaves[index], [part.leaves[index] for part in self._parts]
        try:
            joined = rule.join(values, weights)
        except RuntimeError, IndexError:  # the parts' shapes are incompatible with this rule
            return False
        if not isinstance(output, Tensor):
            return rule.kind in (JoinKind.ZERO, JoinKind.SAME) or bool(joined == output)
        if joined.shape != output.shape:
            return False
        is_in_rows = index not in self._whole.gradients
        return self._are_close(output, joined, values) and (is_in_rows or self._gradients_match(index, rule, weights))

    def _are_close(self, expected: Tensor, found: Tensor, terms: Sequence[Tensor]) -> bool:
        if not (expected.is_floating_point() or expected.is_complex()):
            return torch.equal(expected, found)
        if expected.isnan().any() or not torch.equal(expected.isfinite(), found.isfinite()):
            return False
        wide = torch.promote_types(expected.dtype, torch.float32)
        size = max(float(_finite(one).to(wide).norm()) for one in (expected, *terms))
        return bool((_finite(expected).to(wide) - _finite(found)).norm() <= self.tolerance * size)

    def _gradients_match(self, index: int, rule: JoinRule, weights: Sequence[float]) -> bool:
        parts = [part.gradients.get(index) for part in self._parts]
        if any(one is None for one in parts):
            return False
        sketches: list[Any] = parts
        # The parts' gradients may nearly cancel, so scale the tolerance by their norms too.
        least = torch.stack(sketches).norm(dim=2).amin(0) / 2
        return _sketches_match(self._whole.gradients[index], rule.join(sketches, weights), self.tolerance, least)


def _has_dims(output: Any) -> bool:
    return isinstance(output, Tensor) and output.dim() > 0
