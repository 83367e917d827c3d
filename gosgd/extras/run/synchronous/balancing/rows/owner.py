"""The owner rank's side of load balancing: splits a batch, offloads parts to helper ranks, and merges the outputs."""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run import deviations
from gosgd.extras.run.synchronous.balancing.division import Division, MovedWorkError
from gosgd.extras.run.synchronous.balancing.ledger import WorkLedger
from gosgd.extras.run.synchronous.balancing.rows import partner as kinds
from gosgd.extras.run.synchronous.balancing.rows.batches import Batch, Inputs
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation, differentiable
from gosgd.extras.run.synchronous.balancing.rows.deferred import DeferredOutput, MissingRows
from gosgd.extras.run.synchronous.balancing.rows.graphs import Graph
from gosgd.extras.run.synchronous.balancing.rows.helper import RowRequest
from gosgd.extras.run.synchronous.balancing.rows.joining import Divisors, JoinKind, JoinRule
from gosgd.extras.run.synchronous.balancing.rows.module_state import Contents, ModuleSnapshot
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.balancing.rows.partner import Partner
from gosgd.extras.run.synchronous.balancing.rows.probe import check_leaves
from gosgd.extras.run.synchronous.balancing.rows.remote_part import Absent, PartResult, RemotePart
from gosgd.extras.run.synchronous.balancing.rows.verdicts import Verdict, Verdicts
from gosgd.extras.run.trees import Tree
from gosgd.gossip.methods.balanced_sync.split import split_into_micro_batches
from gosgd.trainers.torch_settings import rng_state

_MAX_CHECKS_PER_PASS = 3
_STRICT_TOLERANCE = 1e-3

Cut = list[tuple[Partner | None, range]]
"""The parts of a split batch: each one's helper rank (None if local) and samples. The first part is always local."""


class _UncheckedBehaviorError(Exception):
    """A split forward pass behaved differently than it did in the sample-independence check."""


class Owner:
    """Offloads some of this process's samples to faster ranks.

    It calls `untime` to exclude a step that includes one-time work from the speed measurements.
    """

    def __init__(
        self,
        division: Division,
        ledger: WorkLedger,
        untime: Callable[[], None],
        log: Callable[[str], None],
        on_failure: Callable[[Exception], None],
    ) -> None:
        self._division = division
        self._ledger = ledger
        self._discard_step_time = untime
        self._log = log
        self._on_failure = on_failure
        self.verdicts = Verdicts(untime)
        self._seen_sizes: set[tuple[Any, ...]] = set()
        self._logged_ranks: list[int] = []
        self._unread: list[weakref.WeakSet[MissingRows]] = [weakref.WeakSet(), weakref.WeakSet()]

    def begin_step(self) -> None:
        """Download deferred outputs that the script has held for over a step, so that helper ranks can free them."""
        older, newer = self._unread
        self._unread = [newer, weakref.WeakSet()]
        for missing in list(older):
            missing.fetch()

    def prepare(
        self, call: Computation, inputs: Inputs, helpers: Sequence[Partner], place: int
    ) -> Callable[[], Any] | None:
        """Return a function that runs the forward pass split across ranks, or None if this batch should stay whole.

        Raises `NotDivisibleError` if the module's batches can never be split.
        """
        state, kept = ModuleSnapshot(call.module), self._division.kept_fraction
        for _ in range(_MAX_CHECKS_PER_PASS):
            found = self.verdicts.find(call, inputs, state, helpers, place, kept if self._division.is_fixed else 1.0)
            if found is None:
                return None
            verdict, batch = found
            if len(cut := self._split_batch(batch.rows, helpers, verdict)) == 1:
                return None
            divisors, parts = Divisors(batch), [rows for _, rows in cut]
            weights = [divisors.weights(rule.counts[0], parts) if rule.counts else [] for rule in verdict.rules]
            if None in weights:  # one part has no labels, so its mean is undefined
                return None
            verdict.dispute = divisors.dispute(verdict.rules, parts, verdict.tolerance)
            if verdict.dispute is None:
                return lambda: self._run(call, inputs, _SplitPass(call, verdict, batch, cut, weights, state), helpers)
        return None

    def _split_batch(self, rows: int, helpers: Sequence[Partner], verdict: Verdict) -> Cut:
        division = self._division
        smallest = division.smallest_part(rows, "batch normalization" in verdict.differences)
        if rows < 2 * smallest:
            # If other batches were larger, skip only this one. It may be the last of an epoch.
            if rows < max(division.plan.rows, division.work.rows):
                return [(None, range(rows))]
            why = " with batch normalization" * (smallest > 2)
            raise NotDivisibleError(
                f"gets batches of {rows} samples, which are too few to split{why}", allows_batches=True
            )
        end = max(smallest, round(rows * division.kept_fraction))
        cut: Cut = [(None, range(end))]
        present = [helper for helper in helpers if helper.is_in_step]
        for helper in present:
            size = min(rows - end, max(smallest, round(rows * helper.fraction)))
            size = rows - end if rows - end - size < smallest else size
            if size >= smallest:
                # A helper rank that recomputes activations gets at most half a batch per pass, which surely fits.
                largest = rows // 2 if helper.rank in division.plan.recomputing else None
                cut += [(helper, one) for one in split_into_micro_batches(range(end, end + size), largest, smallest)]
                end += size
        # The full batch may not fit in memory, so compute the rest locally in small parts.
        if division.is_fixed and rows - end >= smallest:
            return cut + [(None, one) for one in split_into_micro_batches(range(end, rows), len(cut[0][1]), smallest)]
        shift = rows - end
        return [(None, range(cut[0][1].stop + shift))] + [
            (helper, range(one.start + shift, one.stop + shift)) for helper, one in cut[1:]
        ]

    def _run(self, call: Computation, inputs: Inputs, split_pass: _SplitPass, helpers: Sequence[Partner]) -> Any:
        verdict, division = split_pass.verdict, self._division
        sizes = call.key, *(len(rows) for _, rows in split_pass.cut)
        if sizes not in self._seen_sizes:  # new shapes may trigger compilation or autotuning
            self._seen_sizes.add(sizes)
            self._discard_step_time()
        restore_generators, variables = rng_state.snapshot_rng(call.device), Contents(verdict.variables)
        try:
            output = split_pass.run(helpers, self._ledger, division.is_fixed, self._note_local_gradient, variables)
        except _UncheckedBehaviorError, NotDivisibleError:
            output = None
        except Exception as error:  # if the script is at fault, the unsplit pass below raises the error again
            self._on_failure(error)
            output = None
        if output is None:
            self._undo_local_pass(call, split_pass.state, variables)
            restore_generators()
            verdict.expire()
            return call.run(inputs)
        self._unread[1] |= split_pass.missing
        if split_pass.has_moved:
            division.note_move()
            self._log_split(call, verdict, split_pass.batch.rows)
        return output

    def _undo_local_pass(self, call: Computation, state: ModuleSnapshot, variables: Contents) -> None:
        """Undo the side effects of the local partial pass, so that the full batch can be computed instead."""
        self._discard_step_time()
        changed = state.undo_changes()
        variables.take_back_tensors()
        if state.is_damaged:
            raise MovedWorkError(f"the model has begun to change {changed} in its forward pass")

    def _note_local_gradient(self) -> None:
        self._division.request_equal_split("the script needs a gradient before DDP's sum, as a gradient penalty does")

    def _log_split(self, call: Computation, verdict: Verdict, rows: int) -> None:
        division = self._division
        if self._logged_ranks != (ranks := list(division.plan.parts)):
            self._logged_ranks, total = ranks, rows * sum(division.plan.parts.values()) // division.plan.units
            self._log(
                f"batches: for load balancing, the {total} samples of the global batch are divided into"
                f" {division.describe(rows)}"
            )
        if verdict.tolerance > _STRICT_TOLERANCE:
            self._log(
                "batches: the model computes in half precision even without autocast, so gosgd can verify only to"
                f" within {verdict.tolerance:.0%} that splitting a batch keeps its outputs; --steps equal turns load"
                " balancing off"
            )
        if verdict.differences:
            names = " and ".join(sorted(verdict.differences))
            deviations.record(
                f"load balancing has split the batches of a model with {names}; --steps equal avoids that"
            )
            self._log(
                f"batches: the model has {names}, whose results depend on the batch split and so differ from"
                " torchrun's; --steps equal turns load balancing off"
            )


class _SplitPass:
    """One forward pass whose batch is split across ranks. `missing` holds the output slices still on helper ranks."""

    def __init__(
        self, call: Computation, verdict: Verdict, batch: Batch, cut: Cut, weights: Sequence[Any], state: ModuleSnapshot
    ) -> None:
        self._call = call
        self._weights = weights
        self.verdict = verdict
        self.batch = batch
        self.cut = cut
        self.state = state
        self.missing: set[MissingRows] = set()
        self.has_moved = False

    def run(
        self,
        helpers: Sequence[Partner],
        ledger: WorkLedger,
        saves_memory: bool,
        on_local_gradient: Callable[[], None],
        variables: Contents,
    ) -> Any:
        """Return the merged output of the full batch, or None if the caller must compute the batch unsplit.

        Args:
            saves_memory: whether to compute a lost helper rank's samples part by part, as the full batch may not fit.
        """
        call, verdict = self._call, self.verdict
        parts = [
            RemotePart(call, self.batch.take(rows), helper, ledger, on_local_gradient) for helper, rows in self.cut[1:]
        ]
        self._send(helpers, parts)
        try:
            own = self._compute_own(variables)
        finally:
            results = self._receive(helpers, parts)
        lost = [part for part in parts if part.number not in results]
        if lost and not (saves_memory and not any(one.helper and one.helper.is_in_step for one in lost)):
            return None
        for part in lost:
            part.helper, results[part.number] = None, part.compute_here()
        if any(result.skeleton != own.skeleton for result in results.values()):
            return None
        self.has_moved = len(lost) < len(parts)
        columns = zip(own.leaves, *(part.attach(results[part.number], own.leaves) for part in parts), strict=True)
        leaves = [_join(*one) for one in zip(verdict.rules, columns, self._weights, strict=True)]
        for index, leaf in enumerate(leaves):
            absent = [isinstance(results[part.number].leaves[index], Absent) for part in parts]
            if any(absent):
                sizes = [results[part.number].leaves[index].shape[verdict.rules[index].dim] for part in parts]
                leaves[index] = self._defer(index, leaf, parts, sizes, absent)
        verdict.passes += 1
        return own.build(leaves)

    def _send(self, helpers: Sequence[Partner], parts: Sequence[RemotePart]) -> None:
        call, verdict = self._call, self.verdict
        checksum = self.state.checksum(verdict.ignored), call.autocast
        # Compiled code would read deferred outputs anyway.
        deferred = verdict.deferred() if call.compiler is None else []
        for helper in helpers:
            if helper_parts := [part for part in parts if part.helper is helper]:
                request = RowRequest(
                    call.key, checksum, verdict.ignored, [part.number for part in helper_parts], deferred
                )
                helper.send(kinds.ROWS, tuple(request), [part.parcel for part in helper_parts])
            else:
                helper.send(kinds.NO_ROWS, (call.key, False))

    def _compute_own(self, variables: Contents) -> Tree:
        """Run the forward pass on the local samples, and raise if it does anything that the check did not observe."""
        call, verdict, inputs = self._call, self.verdict, self.batch.take(self.cut[0][1])
        with call.guard.part():
            output = Tree(call.run(inputs))
        graph = Graph.between(differentiable(inputs), output.tensors)
        check_leaves(call, graph)
        has_effect = self.state.undo_changes() or variables.take_back_tensors()
        if has_effect or output.skeleton != verdict.skeleton or not verdict.knows_graph(graph.signature):
            raise _UncheckedBehaviorError
        return output

    def _receive(self, helpers: Sequence[Partner], parts: Sequence[RemotePart]) -> dict[int, PartResult]:
        results: dict[int, PartResult] = {}
        for helper in helpers:
            numbers = [part.number for part in parts if part.helper is helper]
            if numbers and (message := helper.expect(kinds.OUTPUTS)) is not None and message.about:
                results |= zip(numbers, (parcel.open(self._call.device) for parcel in message.parcels), strict=True)
        return results

    def _defer(
        self, index: int, output: Tensor, parts: Sequence[RemotePart], sizes: Sequence[int], absent: Sequence[bool]
    ) -> Tensor:
        verdict, dim = self.verdict, self.verdict.rules[index].dim
        fetchers, start = [], output.shape[dim] - sum(sizes)
        for part, size, is_absent in zip(parts, sizes, absent, strict=True):
            fetchers += [(start, part.fetcher(index))] if is_absent else []
            start += size
        number = verdict.passes

        def fetch() -> list[tuple[int, Tensor]]:
            verdict.note_read(index, number)
            return [(first, get()) for first, get in fetchers]

        self.missing.add(missing := MissingRows(dim, fetch))
        return DeferredOutput.of(output, missing)


def _join(rule: JoinRule, values: Sequence[Any], weights: Sequence[float]) -> Any:
    if rule.kind in (JoinKind.ZERO, JoinKind.SAME):
        own, *others = (torch.as_tensor(value, device="cpu").detach() for value in values)
        if not all(torch.equal(own, other) for other in others) or (rule.kind is JoinKind.ZERO and own.any()):
            raise _UncheckedBehaviorError
    return rule.join(values, weights)
