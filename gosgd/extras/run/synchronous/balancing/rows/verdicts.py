"""Remembers for which calls an experiment holds, and runs a new one when none does."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence

import torch

from gosgd.extras.run.synchronous.balancing.rows import partner as kinds
from gosgd.extras.run.synchronous.balancing.rows.batches import Batch, Inputs, guesses
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation
from gosgd.extras.run.synchronous.balancing.rows.experiment import (
    Experiment,
    ExperimentResult,
    Summary,
    Trial,
)
from gosgd.extras.run.synchronous.balancing.rows.joining import Divisor
from gosgd.extras.run.synchronous.balancing.rows.module_state import ModuleSnapshot, short_variables_of
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.balancing.rows.partner import Partner
from gosgd.extras.run.trees import Parcel

_REPETITIONS = (32, 256)
_PERIOD = 1024
"""An experiment is repeated after so many passes, and then always after the period. Early weights hide much."""
_FREE_EXPERIMENTS, _TIME_FOR_EXPERIMENTS = 12, 0.05
_KEPT_VERDICTS = 8
_LARGE_BYTES = 2**18
_EAGER_PASSES = 256
"""After the script has read a large output in two passes in a row, helpers send it at once in this many."""


class Verdict:
    """The cached result of an experiment, the calls for which it holds, and what their passes have shown since.

    Attributes:
        ignored: the attributes of the module that differ between the ranks without an effect.
        dispute: two counts of a mean that a further experiment has to tell apart.
    """

    def __init__(self, finding: ExperimentResult) -> None:
        self._source, self._dims, self._structure = finding.batch.source, finding.batch.dims, finding.batch.structure
        self.skeleton = finding.skeleton
        self.rules = finding.rules
        self.tolerance = finding.tolerance
        self.differences = finding.differences
        self.ignored: frozenset[str] = frozenset()
        self.variables: list[tuple[str, object]] = []
        self.dispute: tuple[Divisor, Divisor] | None = None
        self.passes = 0
        self._objects: list[object] = []
        self._helpers: set[tuple[int, int]] = set()
        self._graphs: set[int] = set()
        self._has_seen_batch = False
        self._expires_at = 0
        self._large: list[int] = []
        self._last_reads: dict[int, int] = {}
        self._travels_until: dict[int, int] = {}

    def batch_of(self, inputs: Inputs) -> Batch | None:
        """Return the rows of some inputs, or None if these are not like those of the experiment."""
        batch = Batch(inputs, self._source, self._dims)
        return batch if batch.structure == self._structure else None

    def holds(self, state: ModuleSnapshot, helpers: Sequence[Partner]) -> bool:
        """Return whether a pass needs no new experiment."""
        self._has_seen_batch = False
        has_same_ranks = all(helper.process in self._helpers for helper in helpers if helper.is_in_step)
        is_valid = self.passes < self._expires_at and self.dispute is None and not state.sees_gradients
        return is_valid and has_same_ranks and state.has_same_objects(self._objects)

    def renew(self, finding: ExperimentResult, state: ModuleSnapshot, helpers: set[tuple[int, int]]) -> None:
        """Store the result of a new experiment. A divisor of a mean that an earlier one has ruled out stays so."""
        earlier = self.rules if self.skeleton == finding.skeleton else finding.rules
        self.rules = [
            new._replace(counts=tuple(count for count in new.counts if count in old.counts) or new.counts)
            for new, old in zip(finding.rules, earlier, strict=True)
        ]
        self.skeleton, self.tolerance, self.differences = finding.skeleton, finding.tolerance, finding.differences
        self._large = [index for index, size in finding.sizes.items() if size >= _LARGE_BYTES]
        self._objects, self._helpers, self.dispute = state.objects, helpers, None
        self._has_seen_batch = True
        self._expires_at = next((one for one in _REPETITIONS if one > self.passes), self.passes + _PERIOD)

    def expire(self) -> None:
        """Let the next pass have an experiment."""
        self._expires_at = 0

    def knows_graph(self, signature: int) -> bool:
        """Return whether an experiment has seen a batch whose pass has this graph."""
        if self._has_seen_batch:
            self._graphs.add(signature)
        return signature in self._graphs

    # ---- outputs that need not travel

    def deferred(self) -> list[int]:
        """Return the indices of the large outputs that the script has not been reading."""
        return [index for index in self._large if self.passes >= self._travels_until.get(index, 0)]

    def note_read(self, index: int, number: int) -> None:
        """Record that the script has read a large output. After two passes in a row, helpers send it at once."""
        if self._last_reads.get(index) in (number - 1, number - _EAGER_PASSES - 1):
            self._travels_until[index] = number + _EAGER_PASSES + 1
        self._last_reads[index] = number


class Verdicts:
    """Caches the results of an owner's experiments, and limits the time for new ones.

    Args:
        untime: is called before an experiment.
    """

    def __init__(self, untime: Callable[[], None]) -> None:
        self._untime = untime
        self._known: dict[tuple[object, ...], list[Verdict]] = {}
        self._experiments = 0
        self._spent_s = 0.0
        self._began_at = time.monotonic()

    def find(
        self,
        call: Computation,
        inputs: Inputs,
        state: ModuleSnapshot,
        helpers: Sequence[Partner],
        place: int,
        fits: float,
    ) -> tuple[Verdict, Batch] | None:
        """Return the verdict for a call and its rows, or None if an experiment would now take too much time.

        Args:
            fits: the fraction of the batch that is known to fit into the memory.

        Raises:
            NotDivisibleError: an experiment has failed.
        """
        known = self._known.setdefault((call.key, place, state.switches, call.autocast), [])
        try:
            found = next(((one, batch) for one in known if (batch := one.batch_of(inputs)) is not None), None)
            candidates = guesses(inputs) if found is None else [found[1]]
            if found is not None and found[0].holds(state, helpers):
                return found
            Parcel.of(inputs)
        except Exception as error:  # pickle raises errors of any kind
            raise NotDivisibleError(f"has an input that cannot be sent to another rank ({error})") from None
        if fits == 1 and not self._has_time:
            return None
        agreed: dict[tuple[int, int], set[str]] = {}
        ask_helpers = functools.partial(_ask_helpers, call, state, helpers, agreed)
        finding = self._timed(Experiment(call, ask_helpers, fits, found and found[0].dispute), candidates)
        verdict = Verdict(finding) if found is None else found[0]
        verdict.renew(finding, state, set(agreed))
        verdict.ignored, verdict.variables = frozenset().union(*agreed.values()), short_variables_of(call.module)
        known[:] = [verdict, *(one for one in known if one is not verdict)][:_KEPT_VERDICTS]
        return verdict, finding.batch

    @property
    def _has_time(self) -> bool:
        allowed_s = _TIME_FOR_EXPERIMENTS * (time.monotonic() - self._began_at)
        return self._experiments < _FREE_EXPERIMENTS or self._spent_s < allowed_s

    def _timed(self, experiment: Experiment, candidates: Sequence[Batch]) -> ExperimentResult:
        self._untime()
        began_at = time.monotonic()
        try:
            return experiment.run(candidates)
        finally:
            self._experiments += 1
            self._spent_s += time.monotonic() - began_at


def _ask_helpers(
    call: Computation,
    state: ModuleSnapshot,
    helpers: Sequence[Partner],
    agreed: dict[tuple[int, int], set[str]],
    trial: Trial,
    check: Callable[[Summary], bool],
) -> None:
    """Let the helpers compute an experiment's rows, and raise an error if a result differs.

    `agreed` gets the helpers that pass, each with the attributes in which it differs.
    """
    parcel = Parcel.of(trial)
    for helper in helpers:
        helper.send(kinds.TRIAL, (call.key,), [parcel])
    answers = [(helper, helper.expect(kinds.SUMMARY)) for helper in helpers]
    for helper, answer in answers:
        if answer is None:
            helper.give_up()
        elif answer.about is None:
            raise torch.OutOfMemoryError(f"on rank {helper.rank}")
        elif isinstance(answer.about, str):
            raise NotDivisibleError(f"{answer.about} on rank {helper.rank}")
        elif not check(answer.about[0]):
            raise NotDivisibleError(f"computes a different result on rank {helper.rank} for the same samples")
        else:
            agreed[helper.process] = {name for name, _ in state.values.items() ^ answer.about[1].items()}
