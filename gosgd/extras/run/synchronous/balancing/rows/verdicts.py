"""Caches the results of the sample-independence check, and reruns it for calls that no cached result covers."""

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

_EARLY_RECHECKS = (32, 256)
_RECHECK_PERIOD = 1024
"""The check is repeated at these pass counts and then periodically, since initial weights can hide a dependence."""
_UNBUDGETED_CHECKS, _CHECK_TIME_FRACTION = 12, 0.05
_MAX_CACHED_VERDICTS = 8
_LARGE_BYTES = 2**18
_EAGER_PASSES = 256
"""If the script reads a large output in two consecutive passes, it is sent eagerly for this many passes."""


class Verdict:
    """A cached result of the sample-independence check, with the conditions under which it remains valid.

    Attributes:
        ignored: the module's attributes that differ between ranks without affecting the result.
        dispute: two candidate denominators of a mean, which another check must tell apart.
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
        self._has_checked_batch = False
        self._expires_at = 0
        self._large_outputs: list[int] = []
        self._last_reads: dict[int, int] = {}
        self._sent_eagerly_until: dict[int, int] = {}

    def batch_of(self, inputs: Inputs) -> Batch | None:
        """Return the inputs as a `Batch`, or None if their structure differs from that of the checked inputs."""
        batch = Batch(inputs, self._source, self._dims)
        return batch if batch.structure == self._structure else None

    def holds(self, state: ModuleSnapshot, helpers: Sequence[Partner]) -> bool:
        """Return whether the cached result is still valid for this module state and these fast ranks."""
        self._has_checked_batch = False
        has_same_ranks = all(helper.process in self._helpers for helper in helpers if helper.is_in_step)
        is_valid = self.passes < self._expires_at and self.dispute is None and not state.sees_gradients
        return is_valid and has_same_ranks and state.has_same_objects(self._objects)

    def renew(self, finding: ExperimentResult, state: ModuleSnapshot, helpers: set[tuple[int, int]]) -> None:
        """Store the result of a new check. Denominators of a mean that an earlier check ruled out stay ruled out."""
        earlier = self.rules if self.skeleton == finding.skeleton else finding.rules
        self.rules = [
            new._replace(counts=tuple(count for count in new.counts if count in old.counts) or new.counts)
            for new, old in zip(finding.rules, earlier, strict=True)
        ]
        self.skeleton, self.tolerance, self.differences = finding.skeleton, finding.tolerance, finding.differences
        self._large_outputs = [index for index, size in finding.sizes.items() if size >= _LARGE_BYTES]
        self._objects, self._helpers, self.dispute = state.objects, helpers, None
        self._has_checked_batch = True
        self._expires_at = next((one for one in _EARLY_RECHECKS if one > self.passes), self.passes + _RECHECK_PERIOD)

    def expire(self) -> None:
        self._expires_at = 0

    def knows_graph(self, signature: int) -> bool:
        """Return whether a checked batch has produced this autograd graph. Right after a check, remember the graph."""
        if self._has_checked_batch:
            self._graphs.add(signature)
        return signature in self._graphs

    # ---- large outputs that are fetched lazily

    def deferred(self) -> list[int]:
        """Return the indices of the large outputs to fetch lazily, because the script does not regularly read them."""
        return [index for index in self._large_outputs if self.passes >= self._sent_eagerly_until.get(index, 0)]

    def note_read(self, index: int, number: int) -> None:
        """Record that the script read a large output of pass `number`. Consecutive reads turn off lazy fetching."""
        if self._last_reads.get(index) in (number - 1, number - _EAGER_PASSES - 1):
            self._sent_eagerly_until[index] = number + _EAGER_PASSES + 1
        self._last_reads[index] = number


class Verdicts:
    """Caches the results of a rank's sample-independence checks, and limits the time spent on new ones.

    It calls `untime` before each check, to exclude the current step from the speed measurements.
    """

    def __init__(self, untime: Callable[[], None]) -> None:
        self._discard_step_time = untime
        self._known: dict[tuple[object, ...], list[Verdict]] = {}
        self._check_count = 0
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
        """Return the check's result and the `Batch` for a call, or None if a new check would exceed the time budget.

        `fits` is the fraction of the batch that is known to fit in memory. Raises `NotDivisibleError` if the check
        fails, or if the inputs cannot be sent to another rank.
        """
        known = self._known.setdefault((call.key, place, state.switches, call.autocast), [])
        try:
            found = next(((one, batch) for one in known if (batch := one.batch_of(inputs)) is not None), None)
            candidates = guesses(inputs) if found is None else [found[1]]
            if found is not None and found[0].holds(state, helpers):
                return found
            Parcel.of(inputs)
        except Exception as error:  # pickling can raise any type of exception
            raise NotDivisibleError(f"has an input that cannot be sent to another rank ({error})") from None
        if fits == 1 and not self._has_time:
            return None
        agreed: dict[tuple[int, int], set[str]] = {}
        ask_helpers = functools.partial(_ask_helpers, call, state, helpers, agreed)
        result = self._timed(Experiment(call, ask_helpers, fits, found and found[0].dispute), candidates)
        verdict = Verdict(result) if found is None else found[0]
        verdict.renew(result, state, set(agreed))
        verdict.ignored, verdict.variables = frozenset().union(*agreed.values()), short_variables_of(call.module)
        known[:] = [verdict, *(one for one in known if one is not verdict)][:_MAX_CACHED_VERDICTS]
        return verdict, result.batch

    @property
    def _has_time(self) -> bool:
        allowed_s = _CHECK_TIME_FRACTION * (time.monotonic() - self._began_at)
        return self._check_count < _UNBUDGETED_CHECKS or self._spent_s < allowed_s

    def _timed(self, experiment: Experiment, candidates: Sequence[Batch]) -> ExperimentResult:
        self._discard_step_time()
        began_at = time.monotonic()
        try:
            return experiment.run(candidates)
        finally:
            self._check_count += 1
            self._spent_s += time.monotonic() - began_at


def _ask_helpers(
    call: Computation,
    state: ModuleSnapshot,
    helpers: Sequence[Partner],
    agreed: dict[tuple[int, int], set[str]],
    trial: Trial,
    check: Callable[[Summary], bool],
) -> None:
    """Run the check's samples on each fast rank, and raise `NotDivisibleError` if a result differs from the local one.

    Each rank that agrees is added to `agreed`, with the names of the module attributes that differ on that rank.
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
