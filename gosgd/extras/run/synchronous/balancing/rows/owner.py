"""Cuts this rank's call of a module into parts, gives some of them to helpers, and joins their outputs."""

from __future__ import annotations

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

_EXPERIMENTS_IN_A_PASS = 3
_STRICT_TOLERANCE = 1e-3

Cut = list[tuple[Partner | None, range]]
"""The rows of each pass with the rank that computes them. The first ones are the owner's own."""


class _SurpriseError(Exception):
    """A divided pass is not like that of its experiment."""


class Owner:
    """The owner's side of the transfers of one process.

    Args:
        untime: is called if a step has more in it than its usual work.
        log: shows a line on the terminal, once in the job.
        on_failure: is called with an exception of a divided pass.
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
        self._untime = untime
        self._log = log
        self._on_failure = on_failure
        self.verdicts = Verdicts(untime)
        self._sizes: set[tuple[Any, ...]] = set()
        self._announced: list[int] = []
        self._unread: list[weakref.WeakSet[MissingRows]] = [weakref.WeakSet(), weakref.WeakSet()]

    def begin_step(self) -> None:
        """Fetch the outputs that the script has kept for more than a step, so that no helper has to hold them."""
        older, newer = self._unread
        self._unread = [newer, weakref.WeakSet()]
        for missing in list(older):
            missing.fetch()

    def prepare(
        self, call: Computation, inputs: Inputs, helpers: Sequence[Partner], place: int
    ) -> Callable[[], Any] | None:
        """Return the function that makes a divided pass, or None if this one is better left whole.

        Raises:
            NotDivisibleError: no pass of the module may be divided.
        """
        state, kept = ModuleSnapshot(call.module), self._division.kept_fraction
        for _ in range(_EXPERIMENTS_IN_A_PASS):
            found = self.verdicts.find(call, inputs, state, helpers, place, kept if self._division.is_fixed else 1.0)
            if found is None:
                return None
            verdict, batch = found
            if len(cut := self._cut(batch.rows, helpers, verdict)) == 1:
                return None
            counter, parts = Divisors(batch), [rows for _, rows in cut]
            weights = [counter.weights(rule.counts[0], parts) if rule.counts else [] for rule in verdict.rules]
            if None in weights:  # a part has no labels
                return None
            verdict.dispute = counter.dispute(verdict.rules, parts, verdict.tolerance)
            if verdict.dispute is None:
                return lambda: self._run(call, inputs, _DividedPass(call, verdict, batch, cut, weights, state), helpers)
        return None

    def _cut(self, rows: int, helpers: Sequence[Partner], verdict: Verdict) -> Cut:
        division = self._division
        smallest = division.smallest_part(rows, "batch normalization" in verdict.differences)
        if rows < 2 * smallest:
            if rows < max(division.plan.rows, division.work.rows):  # the last batch of an epoch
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
                # Without its activations beside its own, half a batch fits wherever a whole one has fitted.
                largest = rows // 2 if helper.rank in division.plan.recomputing else None
                cut += [(helper, one) for one in split_into_micro_batches(range(end, end + size), largest, smallest)]
                end += size
        if division.is_fixed and rows - end >= smallest:  # the full batch may not fit
            return cut + [(None, one) for one in split_into_micro_batches(range(end, rows), len(cut[0][1]), smallest)]
        shift = rows - end
        return [(None, range(cut[0][1].stop + shift))] + [
            (helper, range(one.start + shift, one.stop + shift)) for helper, one in cut[1:]
        ]

    def _run(self, call: Computation, inputs: Inputs, divided: _DividedPass, helpers: Sequence[Partner]) -> Any:
        verdict, division = divided.verdict, self._division
        sizes = call.key, *(len(rows) for _, rows in divided.cut)
        if sizes not in self._sizes:  # a compiler or a library may prepare for the new shapes
            self._sizes.add(sizes)
            self._untime()
        restore_generators, variables = rng_state.snapshot_rng(call.device), Contents(verdict.variables)
        try:
            output = divided.run(helpers, self._ledger, division.is_fixed, self._note_local_gradient, variables)
        except (_SurpriseError, NotDivisibleError):
            output = None
        except Exception as error:  # an error of the script itself comes again in the whole pass
            self._on_failure(error)
            output = None
        if output is None:
            self._take_back(call, divided.state, variables)
            restore_generators()
            verdict.expire()
            return call.run(inputs)
        self._unread[1] |= divided.missing
        if divided.has_moved:
            division.note_move()
            self._announce(call, verdict, divided.batch.rows)
        return output

    def _take_back(self, call: Computation, state: ModuleSnapshot, variables: Contents) -> None:
        """Undo what the owner's own part has done, so that the full batch can be computed."""
        self._untime()
        changed = state.undo_changes()
        variables.take_back_tensors()
        if state.is_damaged:
            raise MovedWorkError(f"the model has begun to change {changed} in its forward pass")

    def _note_local_gradient(self) -> None:
        self._division.request_equal_split("the script needs a gradient before DDP's sum, as a gradient penalty does")

    def _announce(self, call: Computation, verdict: Verdict, rows: int) -> None:
        division = self._division
        if self._announced != (ranks := list(division.plan.parts)):
            self._announced, total = ranks, rows * sum(division.plan.parts.values()) // division.plan.units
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


class _DividedPass:
    """One forward pass in parts.

    Attributes:
        missing: the rows of its outputs that have stayed with helpers.
    """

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
        """Return the output of the full batch, or None if the owner has to compute that.

        Args:
            saves_memory: whether to compute the rows of a lost helper in parts.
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
        deferred = verdict.deferred() if call.compiler is None else []  # the compiler would read them
        for helper in helpers:
            if its := [part for part in parts if part.helper is helper]:
                request = RowRequest(call.key, checksum, verdict.ignored, [part.number for part in its], deferred)
                helper.send(kinds.ROWS, tuple(request), [part.parcel for part in its])
            else:
                helper.send(kinds.NO_ROWS, (call.key, False))

    def _compute_own(self, variables: Contents) -> Tree:
        """Make the pass of the owner's own rows.

        Raises:
            _SurpriseError: it has done something that its experiment has not seen.
        """
        call, verdict, inputs = self._call, self.verdict, self.batch.take(self.cut[0][1])
        with call.guard.part():
            output = Tree(call.run(inputs))
        graph = Graph.between(differentiable(inputs), output.tensors)
        check_leaves(call, graph)
        has_effect = self.state.undo_changes() or variables.take_back_tensors()
        if has_effect or output.skeleton != verdict.skeleton or not verdict.knows_graph(graph.signature):
            raise _SurpriseError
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
            raise _SurpriseError
    return rule.join(values, weights)
