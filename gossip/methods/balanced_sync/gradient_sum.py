"""Fault-tolerant gradient all-reduce that applies each result exactly once, even if workers fail, hang or join.

Each attempt has the following phases. A `GroupBrokenError` in any phase starts a new attempt in a new process group.

    form a group    if there is none: agree on a quorum, connect, and sync all workers' state
    compute         run the caller's forward and backward passes, all-reducing buckets as they become ready
    send            all-reduce the remaining buckets, and wait for all results
    commit          all-gather every worker's `Report`; see commits.py
"""

from __future__ import annotations

import hashlib
import logging
import struct
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from gosgd.gossip.methods.balanced_sync.buckets import Buckets
from gosgd.gossip.methods.balanced_sync.commits import CatchUpAction, CommitState, CommitTracker, reconcile
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, QuorumGroup
from gosgd.gossip.methods.balanced_sync.membership import Membership
from gosgd.gossip.methods.balanced_sync.split import Split, SplitState
from gosgd.gossip.methods.balanced_sync.state_transfer import transfer_state
from gosgd.gossip.methods.balanced_sync.training_state import TrainingState
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


class Report(NamedTuple):
    """Per-worker metadata that is all-gathered after each gradient all-reduce. All fields are sent as float64.

    Attributes:
        samples: number of samples in the local gradient; 1 in a DDP-style loop without `compute_gradient`.
        seconds: local compute time; 0 if the step was not timed.
        batch: global batch size; 0 in a DDP-style loop.
        checksum: checksum of the weights, on steps where they are compared.
        learning_rates: sum of all learning rates.
        sees_applicant: whether a worker is waiting to join.
        send_again: whether a gradient changed after its bucket was all-reduced.
        began: simulated start time of the step.
    """

    samples: float = 0.0
    seconds: float = 0.0
    batch: float = 0.0
    checksum: float = 0.0
    learning_rates: float = 0.0
    sees_applicant: float = 0.0
    send_again: float = 0.0
    began: float = 0.0


_REPORT_STRUCT = struct.Struct(f"<{len(Report._fields)}d")


class AllReduceOutcome(NamedTuple):
    """Metadata of a committed all-reduce: every worker's report, and which parameters had a gradient on any worker."""

    reports: Sequence[Report]
    used: Sequence[bool]


class GradientSum:
    """Runs one worker's gradient all-reduces, and retries them in a new process group after a failure.

    Args:
        on_gradient: called for each gradient during the backward pass.
        on_state: called with the new step count after this worker has loaded a peer's state.

    Attributes:
        samples: number of samples that the local gradient contains; see `Report`.
        held: the ranges of the global batch that the local gradient contains.
        covered_ranges: the ranges that some worker had already computed when the process group was formed.
        totals: user accumulators that are all-reduced together with the gradients.
        outcome: metadata of the last committed all-reduce.
        has_fresh_outcome: whether `outcome` comes from the current group, so that all its workers act on it together.
        groups: number of process groups in which this worker has trained.
        waited_s: total time spent waiting for all-reduces.
        sent_bytes: gradient and buffer bytes sent in completed all-reduces.
    """

    def __init__(
        self,
        membership: Membership,
        state: TrainingState,
        split: Split,
        on_gradient: Callable[[], None],
        on_state: Callable[[int], None],
    ) -> None:
        self._membership = membership
        self._state = state
        self._split = split
        self._on_gradient = on_gradient
        self._on_state_loaded = on_state
        self.buckets = Buckets(state.trained(), on_gradient)
        self._overlap_enabled = True
        self._joiner_waiting = False
        self._extra_reductions: list[Tensor] = []
        self.samples = 0
        self.held: list[range] = []
        self.covered_ranges: list[range] = []
        self.totals: Sequence[Tensor] = ()
        self.outcome = AllReduceOutcome((), ())
        self.has_fresh_outcome = False
        self.groups = 0
        self.waited_s = 0.0
        self.sent_bytes = 0

    def start(self, name: str, steps: int, interrupted: Callable[[], bool]) -> None:
        """Join a process group. `name` and `steps` identify the local state, which is used unless a peer is ahead."""
        self.commits = CommitTracker(name, steps)
        self._interrupted = interrupted
        self._state.snapshot_buffers()
        while self._membership.group is None:
            try:
                self._form_group()
            except GroupBrokenError as error:
                self._membership.abort_group(str(error))

    def run(self, compute: Callable[[QuorumGroup], None], report: Callable[[], Report]) -> None:
        """All-reduce every parameter's gradient, retrying until the result is committed.

        Args:
            compute: accumulates gradients for this worker's remaining samples. It is called again after a failure.
            report: returns the metadata of the local gradient.
        """
        while True:
            try:
                if self._attempt(compute, report):
                    return
            except GroupBrokenError as error:
                self._membership.abort_group(str(error))

    def _attempt(self, compute: Callable[[QuorumGroup], None], report: Callable[[], Report]) -> bool:
        if self._should_admit_joiner and self._membership.group is not None:
            raise GroupBrokenError("a worker joins")
        if self._membership.group is None and self._form_group() is CatchUpAction.COMMIT:
            return True
        group = self._membership.group
        assert group is not None
        self._membership.check()
        compute(group)
        start_time = time.perf_counter()
        try:
            self._send(group)
            return self._commit(group, report())
        finally:
            self.waited_s += time.perf_counter() - start_time

    @property
    def _should_admit_joiner(self) -> bool:
        """Whether to re-form the group for a joining worker, which is possible only at a step's first all-reduce."""
        return self._joiner_waiting and self.commits.standing.sums == 0

    def overlap_next_pass(self) -> None:
        """Overlap the all-reduce with the next backward pass, which must be the last of the gradient accumulation."""
        self.buckets.send_when_ready(
            self._membership.group if self._overlap_enabled and not self._should_admit_joiner else None
        )

    def drop_gradient(self) -> None:
        """Discard the local gradients, accumulators and buffer updates that have not been committed."""
        for parameter in self.buckets.parameters:
            parameter.grad = None
        for total in self.totals:
            total.zero_()
        self._state.restore_buffers()
        self.samples, self.held = 0, []

    def rebuild_buckets_if_needed(self) -> None:
        """Rebuild the buckets if the set of trainable parameters has changed. No all-reduce may be in flight."""
        if self._parameters_changed():
            self.buckets.close()
            self.buckets = Buckets(self._state.trained(), self._on_gradient)

    def _parameters_changed(self) -> bool:
        return [*map(id, self._state.trained())] != [*map(id, self.buckets.parameters)]

    # ---- send and commit

    def _send(self, group: QuorumGroup) -> None:
        self.buckets.send_rest(group)
        delta = self._state.buffer_delta().mul_(self.samples)
        self._extra_reductions = [delta, *(total.clone() for total in self.totals)]
        waits = [group.begin_sum(tensor) for tensor in self._extra_reductions if tensor.numel()]
        self.buckets.wait()
        for wait in waits:
            wait()
        self.sent_bytes += all_reduce_bytes(self.buckets.nbytes + delta.nbytes, group.size)
        self.commits.mark_pending()

    def _commit(self, group: QuorumGroup, local: Report) -> bool:
        """All-gather the reports and commit the gradients. Return False if the all-reduce must be repeated."""
        local = local._replace(
            samples=self.samples,
            learning_rates=self._state.learning_rates(),
            sees_applicant=self._membership.has_pending_joiner(),
            send_again=self.buckets.changed_after_send or self._parameters_changed(),
        )
        has_gradient = np.packbits([item.grad is not None for item in self.buckets.parameters])
        messages = group.gather_bytes(_REPORT_STRUCT.pack(*local) + has_gradient.tobytes())
        reports = [Report(*_REPORT_STRUCT.unpack_from(message)) for message in messages]
        self._check_agreement(local, reports)
        if any(item.send_again for item in reports):
            self.commits.discard()
            self._overlap_enabled &= not self.buckets.changed_after_send
            self.buckets.discard_reductions()
            self.rebuild_buckets_if_needed()
            self.covered_ranges = [range(int(local.batch))]
            return False
        used = np.bitwise_or.reduce(
            [np.frombuffer(message, np.uint8, offset=_REPORT_STRUCT.size) for message in messages]
        )
        self._apply_results(
            AllReduceOutcome(reports, [*map(bool, np.unpackbits(used, count=len(self.buckets.parameters)))])
        )
        self.has_fresh_outcome = True
        self.covered_ranges = []
        self._joiner_waiting = all(item.sees_applicant for item in reports)
        return True

    def _check_agreement(self, local: Report, reports: Sequence[Report]) -> None:
        """Fail a worker whose batch size or learning rate differs from the oldest worker's. Its peers continue."""
        seats = self._membership.quorum.seats
        oldest = reports[max(range(len(seats)), key=lambda index: (seats[index].attempt, -index))]
        if all(_hyperparameters_match(report, oldest) for report in reports):
            return
        self.commits.discard()
        if local.batch != oldest.batch:
            raise UserError(
                f"got a batch of {local.batch:.0f} samples, expected {oldest.batch:.0f} as on the other workers: all of"
                " them must load the same global batch for a step"
            )
        if not _hyperparameters_match(local, oldest):
            raise UserError(
                f"got the learning rate {local.learning_rates:g}, expected {oldest.learning_rates:g} as on the other"
                " workers; compute it from exchange.steps, or call exchange.share(scheduler) before the loop"
            )
        raise GroupBrokenError("a worker has a different batch size or learning rate")

    def _apply_results(self, outcome: AllReduceOutcome) -> None:
        self.commits.commit()
        self.outcome = outcome
        samples = int(sum(report.samples for report in outcome.reports))
        batch = int(outcome.reports[0].batch)
        assert samples == batch or not batch, "every sample is in exactly one gradient"
        self.buckets.deliver(outcome.used, divisor=1 if batch else samples)
        delta, *totals = self._extra_reductions
        self._state.apply_buffer_delta(delta.div_(max(1, samples)))
        for local_total, total in zip(self.totals, totals, strict=True):
            local_total.copy_(total)
        self._extra_reductions = []
        self.samples, self.held = 0, []

    # ---- forming a new process group

    def _form_group(self) -> CatchUpAction:
        """Form a process group and sync all workers' state. Return the catch-up action that this worker took."""
        commits = self.commits
        self._joiner_waiting = self.has_fresh_outcome = False
        group = self._membership.form_group(self._interrupted, commits.standing.steps)
        handshakes = group.gather(
            {
                "standing": commits.standing,
                "held": [(part.start, part.stop) for part in self.held],
                "outcome": self.outcome,
                "split": self._split.state.model_dump(),
            }
        )
        standings = [CommitState(*handshake["standing"]) for handshake in handshakes]
        source, actions = reconcile(standings)
        action = actions[group.rank]
        reports, used = handshakes[source]["outcome"]
        outcome = AllReduceOutcome([Report(*fields) for fields in reports], used)
        if CatchUpAction.RECEIVE in actions:
            state = self._state.state_dict() if group.rank == source else None
            state = transfer_state(group, source, state, receives=action is CatchUpAction.RECEIVE)
            if state is not None:
                self._receive(state, standings[source])
                self.outcome = outcome  # needed if this worker is the state source in the next group
        group.barrier()

        self._membership.confirm()
        commits.enter_group(hashlib.sha256(repr(self._membership.quorum).encode()).hexdigest()[:16])
        self.groups += 1
        self._split.state = SplitState.model_validate(handshakes[source]["split"])
        if action is CatchUpAction.COMMIT:
            self._apply_results(outcome)
        commits.discard()
        self.buckets.discard_reductions()
        self._reuse_computed_samples(handshakes, actions, group.rank)
        ranks = [worker_id.rank for worker_id in self._membership.members]
        _log.info("worker %d: trains with workers %s from step %d", ranks[group.rank], ranks, standings[source].steps)
        return action

    def _receive(self, state: dict[str, Any], source: CommitState) -> None:
        if source.sums != self.commits.standing.sums:
            raise RuntimeError(
                f"this worker has run {self.commits.standing.sums} backward passes in the current step, but the other"
                f" workers have run {source.sums}; it must be restarted to rejoin them"
            )
        # A compiled model runs its first backward pass before `start`. Keep that gradient if the weights are equal.
        if self.held or source.steps != self.commits.standing.steps or not self._state.has_same_weights(state):
            self.drop_gradient()
        self._state.load_state_dict(state)
        self.commits.received(source)
        self._on_state_loaded(source.steps)

    def _reuse_computed_samples(self, handshakes: Sequence[Any], actions: Sequence[CatchUpAction], rank: int) -> None:
        """Find the samples that need no recomputation. If a rejoining worker causes an overlap, drop one gradient."""
        self.covered_ranges = []
        for index, (handshake, action) in enumerate(zip(handshakes, actions, strict=True)):
            held = [range(*part) for part in handshake["held"]] if action is CatchUpAction.CONTINUE else []
            if not any(
                span.start < other.stop and other.start < span.stop for span in held for other in self.covered_ranges
            ):
                self.covered_ranges += held
            elif index == rank:
                self.drop_gradient()


def _hyperparameters_match(report: Report, other: Report) -> bool:
    """Compare batch sizes and learning rates, with a tolerance because CPUs may round an LR schedule differently."""
    tolerance = 1e-9 * abs(other.learning_rates)
    return report.batch == other.batch and abs(report.learning_rates - other.learning_rates) <= tolerance
