"""Fault-tolerant gradient all-reduce that applies each result exactly once, even if workers fail, hang or join.

Each attempt has the following phases. A `GroupBrokenError` in any phase starts a new attempt in a new process group.

    form a group    if there is none: agree on the set of live workers, connect, and sync their state
    compute         run the caller's forward and backward passes, all-reducing buckets as they become ready
    send            all-reduce the remaining buckets, and wait for all results
    commit          confirm with an all-gather that every worker has the result, then set `.grad`; see commits.py
"""

import hashlib
import logging
import struct
import time
from collections.abc import Callable, Iterator, Sequence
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
    """Per-worker metadata that is all-gathered after each gradient all-reduce. All fields are sent as float64."""

    samples: float = 0.0  # number of samples in the local gradient; 1 if the loop does not use `compute_gradient`
    seconds: float = 0.0  # local compute time; 0 if the step was not timed
    batch: float = 0.0  # global batch size; 0 if the loop does not use `compute_gradient`
    checksum: float = 0.0  # checksum of the weights, on the steps at which workers compare them
    learning_rates: float = 0.0  # sum of all learning rates, used to detect mismatched schedules
    sees_applicant: float = 0.0  # 1 if a worker is waiting to join
    send_again: float = 0.0  # 1 if a gradient changed after its bucket was all-reduced
    began: float = 0.0  # start time of the step on the simulated clock


_REPORT_STRUCT = struct.Struct(f"<{len(Report._fields)}d")


class AllReduceOutcome(NamedTuple):
    """Metadata gathered from all workers after a successful gradient all-reduce."""

    reports: Sequence[Report]
    used: Sequence[bool]  # per parameter: whether any worker had a gradient for it


class GradientSum:
    """Runs one worker's gradient all-reduces, and retries them in a new process group after a failure.

    Args:
        on_gradient: called for each gradient during the backward pass.
        on_state: called with the new step count after this worker has loaded a peer's state.

    Attributes:
        samples: number of samples that the local gradient contains; see `Report`.
        covered_ranges: after a failure, the sample indices whose gradients survive and need no recomputation.
        outcome: all workers' sample counts, timings and used parameters in the last successful all-reduce.
        has_fresh_outcome: False if the process group was re-formed since then, so not all workers act on `outcome`.
        waited_s: total time spent waiting for all-reduces.
        sent_bytes: bytes sent in completed all-reduces.
        extra_bytes: size of the buffers and totals in the last all-reduce.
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
        self._batch_splitter = split
        self._on_gradient = on_gradient
        self._on_state_loaded = on_state
        self.buckets = Buckets(state.trained(), on_gradient)
        self._overlap_enabled = True
        self._joiner_waiting = False
        self._extra_reductions: list[Tensor] = []
        self.samples = 0
        self.held: list[range] = []  # the samples of the global batch that the local gradient contains
        self.covered_ranges: list[range] = []
        self.totals: Sequence[Tensor] = ()  # user accumulators that are all-reduced with the gradients
        self.outcome = AllReduceOutcome((), ())
        self.has_fresh_outcome = False
        self.groups = 0  # number of process groups in which this worker has trained
        self.waited_s = 0.0
        self.sent_bytes = 0
        self.extra_bytes = 0

    def start(self, name: str, steps: int, interrupted: Callable[[], bool]) -> None:
        """Join a process group, and load a peer's state if it is ahead. `name` is a unique ID for the local state."""
        self.commits = CommitTracker(name, steps)
        self._interrupted = interrupted
        self._state.snapshot_buffers()
        while self._membership.group is None:
            try:
                self._form_group()
            except GroupBrokenError as error:
                self._membership.abort_group(str(error))

    def attempts(self, report: Callable[[], Report]) -> Iterator[QuorumGroup]:
        """All-reduce every parameter's gradient, retrying until it has succeeded on all surviving workers.

        Each attempt first yields its group, so that the caller can accumulate gradients for its remaining samples.

        Args:
            report: returns this worker's compute time, batch size and weight checksum, which are all-gathered.
        """
        while True:
            try:
                if self._should_admit_joiner and self._membership.group is not None:
                    raise GroupBrokenError("a worker joins")
                if self._membership.group is None and self._form_group() is CatchUpAction.COMMIT:
                    return
                group = self._membership.group
                assert group is not None
                self._membership.check()
                yield group
                if self._try_all_reduce(group, report):
                    return
            except GroupBrokenError as error:
                self._membership.abort_group(str(error))

    def _try_all_reduce(self, group: QuorumGroup, report: Callable[[], Report]) -> bool:
        start_time = time.perf_counter()
        try:
            self._all_reduce_gradients(group)
            return self._commit(group, report())
        finally:
            self.waited_s += time.perf_counter() - start_time

    @property
    def _should_admit_joiner(self) -> bool:
        """Whether to rebuild the process group now for a new worker. Never true midway through accumulation."""
        return self._joiner_waiting and self.commits.standing.sums == 0

    def overlap_next_pass(self) -> None:
        """Overlap the all-reduce with the next backward pass, which must be the last of the gradient accumulation."""
        self.buckets.send_when_ready(
            self._membership.group if self._overlap_enabled and not self._should_admit_joiner else None
        )

    def drop_gradient(self) -> None:
        """Clear the local gradients and metric totals, and undo module buffer changes since the last all-reduce."""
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

    # ---- all-reducing and applying the gradients

    def _all_reduce_gradients(self, group: QuorumGroup) -> None:
        self.buckets.send_remaining_buckets(group)
        buffer_delta = self._state.buffer_delta().mul_(self.samples)
        self._extra_reductions = [buffer_delta, *(total.clone() for total in self.totals)]
        wait_fns = [group.begin_sum(tensor) for tensor in self._extra_reductions if tensor.numel()]
        self.buckets.wait()
        for wait in wait_fns:
            wait()
        self.extra_bytes = sum(tensor.nbytes for tensor in self._extra_reductions)
        self.sent_bytes += all_reduce_bytes(self.buckets.nbytes + self.extra_bytes, group.size)
        self.commits.mark_pending()

    def _commit(self, group: QuorumGroup, local_report: Report) -> bool:
        """Confirm that all workers have the reduced gradients, and apply them. Return False if a retry is needed."""
        local_report = local_report._replace(
            samples=self.samples,
            learning_rates=self._state.learning_rates(),
            sees_applicant=self._membership.has_pending_joiner(),
            send_again=self.buckets.changed_after_send or self._parameters_changed(),
        )
        has_gradient = np.packbits([item.grad is not None for item in self.buckets.parameters])
        messages = group.gather_bytes(_REPORT_STRUCT.pack(*local_report) + has_gradient.tobytes())
        reports = [Report(*_REPORT_STRUCT.unpack_from(message)) for message in messages]
        self._check_hyperparameters(local_report, reports)
        if any(item.send_again for item in reports):
            self.commits.discard()
            self._overlap_enabled &= not self.buckets.changed_after_send
            self.buckets.discard_reductions()
            self.rebuild_buckets_if_needed()
            self.covered_ranges = [range(int(local_report.batch))]
            return False
        used_mask = np.bitwise_or.reduce(
            [np.frombuffer(message, np.uint8, offset=_REPORT_STRUCT.size) for message in messages]
        )
        self._apply_results(
            AllReduceOutcome(reports, [*map(bool, np.unpackbits(used_mask, count=len(self.buckets.parameters)))])
        )
        self.has_fresh_outcome = True
        self.covered_ranges = []
        self._joiner_waiting = all(item.sees_applicant for item in reports)
        return True

    def _check_hyperparameters(self, local_report: Report, reports: Sequence[Report]) -> None:
        """Raise `UserError` on a worker whose batch size or learning rate differs from the longest-running worker's."""
        entries = self._membership.quorum.seats
        reference_report = reports[max(range(len(entries)), key=lambda index: (entries[index].attempt, -index))]
        if all(_hyperparameters_match(report, reference_report) for report in reports):
            return
        self.commits.discard()
        if local_report.batch != reference_report.batch:
            raise UserError(
                f"got a batch of {local_report.batch:.0f} samples, expected {reference_report.batch:.0f} as on the"
                " other workers: all of them must load the same global batch for a step"
            )
        if not _hyperparameters_match(local_report, reference_report):
            raise UserError(
                f"got the learning rate {local_report.learning_rates:g}, expected {reference_report.learning_rates:g}"
                " as on the other workers; compute it from exchange.steps, or call exchange.share(scheduler) before"
                " the loop"
            )
        raise GroupBrokenError("a worker has a different batch size or learning rate")

    def _apply_results(self, outcome: AllReduceOutcome) -> None:
        self.commits.commit()
        self.outcome = outcome
        total_samples = int(sum(report.samples for report in outcome.reports))
        batch_size = int(outcome.reports[0].batch)
        assert total_samples == batch_size or not batch_size, "every sample is in exactly one gradient"
        self.buckets.deliver(outcome.used, divisor=1 if batch_size else total_samples)
        buffer_delta, *totals = self._extra_reductions
        self._state.apply_buffer_delta(buffer_delta.div_(max(1, total_samples)))
        for local_total, total in zip(self.totals, totals, strict=True):
            local_total.copy_(total)
        self._extra_reductions = []
        self.samples, self.held = 0, []

    # ---- forming a new process group

    def _form_group(self) -> CatchUpAction:
        """Form a process group and bring all workers to the same training state. Return how this worker caught up."""
        commits = self.commits
        self._joiner_waiting = self.has_fresh_outcome = False
        group = self._membership.form_group(self._interrupted, commits.standing.steps)
        handshakes = group.gather(
            {
                "standing": commits.standing,
                "held": [(part.start, part.stop) for part in self.held],
                "outcome": self.outcome,
                "split": self._batch_splitter.state.model_dump(),
            }
        )
        commit_states = [CommitState(*handshake["standing"]) for handshake in handshakes]
        source_rank, actions = reconcile(commit_states)
        action = actions[group.rank]
        reports, used_mask = handshakes[source_rank]["outcome"]
        outcome = AllReduceOutcome([Report(*fields) for fields in reports], used_mask)
        if CatchUpAction.RECEIVE in actions:
            state = self._state.state_dict() if group.rank == source_rank or action is CatchUpAction.RECEIVE else None
            state = transfer_state(group, source_rank, state, receives=action is CatchUpAction.RECEIVE)
            if state is not None:
                self._receive(state, commit_states[source_rank])
                self.outcome = outcome  # a lagging peer may later need this all-reduce metadata from this worker
        group.barrier()

        self._membership.confirm()
        commits.enter_group(hashlib.sha256(repr(self._membership.quorum).encode()).hexdigest()[:16])
        self.groups += 1
        self._batch_splitter.state = SplitState.model_validate(handshakes[source_rank]["split"])
        if action is CatchUpAction.COMMIT:
            self._apply_results(outcome)
        commits.discard()
        self.buckets.discard_reductions()
        self._reuse_computed_samples(handshakes, actions, group.rank)
        ranks = [worker_id.rank for worker_id in self._membership.members]
        _log.info(
            "worker %d: trains with workers %s from step %d", ranks[group.rank], ranks, commit_states[source_rank].steps
        )
        return action

    def _receive(self, state: dict[str, Any], source_commit: CommitState) -> None:
        if source_commit.sums != self.commits.standing.sums:
            raise RuntimeError(
                f"this worker has run {self.commits.standing.sums} backward passes in the current step, but the other"
                f" workers have run {source_commit.sums}; it must be restarted to rejoin them"
            )
        # A compiled model computes its first gradient before joining. It stays valid if the received weights match.
        if self.held or source_commit.steps != self.commits.standing.steps or not self._state.has_same_weights(state):
            self.drop_gradient()
        self._state.load_state_dict(state)
        self.commits.received(source_commit)
        self._on_state_loaded(source_commit.steps)

    def _reuse_computed_samples(self, handshakes: Sequence[Any], actions: Sequence[CatchUpAction], rank: int) -> None:
        """Collect the sample ranges that workers have already computed. Drop any gradient that duplicates samples."""
        self.covered_ranges = []
        for index, (handshake, action) in enumerate(zip(handshakes, actions, strict=True)):
            computed_ranges = [range(*part) for part in handshake["held"]] if action is CatchUpAction.CONTINUE else []
            if not any(
                span.start < other.stop and other.start < span.stop
                for span in computed_ranges
                for other in self.covered_ranges
            ):
                self.covered_ranges += computed_ranges
            elif index == rank:
                self.drop_gradient()


def _hyperparameters_match(report: Report, other: Report) -> bool:
    """Compare batch sizes and learning rates, with a tolerance because CPUs may round an LR schedule differently."""
    tolerance = 1e-9 * abs(other.learning_rates)
    return report.batch == other.batch and abs(report.learning_rates - other.learning_rates) <= tolerance
