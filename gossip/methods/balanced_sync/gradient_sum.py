"""Sums the gradients of all workers exactly once, whoever dies, freezes or joins meanwhile.

One attempt at a sum has these phases. A `GroupBrokenError` in any of them begins the next attempt, in a new group.

    form a group    only if there is none: agree on a quorum, connect, and bring all members to one state
    compute         the caller's passes; complete buckets are sent meanwhile
    send            the other buckets, and wait for all sums
    commit          every member sends all others its `Report`; see commits.py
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
from gosgd.gossip.methods.balanced_sync.commits import Action, Commits, Standing, reconcile
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, QuorumGroup
from gosgd.gossip.methods.balanced_sync.membership import Membership
from gosgd.gossip.methods.balanced_sync.split import Split, SplitState
from gosgd.gossip.methods.balanced_sync.state_transfer import transfer_state
from gosgd.gossip.methods.balanced_sync.training_state import TrainingState
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


class Report(NamedTuple):
    """What a member tells the others with each sum. All fields travel as float64.

    Attributes:
        samples: that its gradient contains. In a loop that divides no batch, a gradient counts as one.
        seconds: of its own work on them; 0 if they say nothing about its speed.
        batch: samples of the whole batch; 0 in a loop that divides no batch.
        checksum: of its weights, in the steps in which they are compared.
        learning_rates: their sum.
        sees_applicant: whether a member waits for the next group.
        send_again: whether its gradient has changed after it was sent.
        began: the simulated time at which its step began.
    """

    samples: float = 0.0
    seconds: float = 0.0
    batch: float = 0.0
    checksum: float = 0.0
    learning_rates: float = 0.0
    sees_applicant: float = 0.0
    send_again: float = 0.0
    began: float = 0.0


_REPORT = struct.Struct(f"<{len(Report._fields)}d")


class Outcome(NamedTuple):
    """The reports of all members for a committed sum, and for each parameter whether any had a gradient."""

    reports: Sequence[Report]
    used: Sequence[bool]


class GradientSum:
    """The sums of one worker.

    Args:
        on_gradient: is called in the backward pass for each gradient.
        on_state: is called with the step count when this worker has taken the state of another one.

    Attributes:
        samples: number of samples that the local gradient contains; see `Report`.
        held: which samples of a divided batch these are.
        covered: those that the gradients of all members contained when the group was formed.
        totals: tensors that the passes add to, which are summed together with the gradient.
        outcome: of the last sum.
        has_fresh_outcome: whether that was formed in the present group, so that all its members act on it together.
        groups: number of groups in which this worker has trained.
        waited_s: time that it has spent waiting for sums.
        sent_bytes: of gradients and buffers in its complete sums.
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
        self._on_state = on_state
        self.buckets = Buckets(state.trained(), on_gradient)
        self._overlaps = True
        self._admits = False
        self._further_sums: list[Tensor] = []
        self.samples = 0
        self.held: list[range] = []
        self.covered: list[range] = []
        self.totals: Sequence[Tensor] = ()
        self.outcome = Outcome((), ())
        self.has_fresh_outcome = False
        self.groups = 0
        self.waited_s = 0.0
        self.sent_bytes = 0

    def start(self, name: str, steps: int, interrupted: Callable[[], bool]) -> None:
        """Join a group. `name` and `steps` describe this worker's own state, which is used if no other is further."""
        self.commits = Commits(name, steps)
        self._interrupted = interrupted
        self._state.note_buffers()
        while self._membership.group is None:
            try:
                self._form_group()
            except GroupBrokenError as error:
                self._membership.give_up_group(str(error))

    def run(self, compute: Callable[[QuorumGroup], None], report: Callable[[], Report]) -> None:
        """Replace the gradient of every parameter by that of all workers.

        Args:
            compute: adds what this worker still has to compute to its gradient. It is called again after a failure.
            report: describes the local gradient.
        """
        while True:
            try:
                if self._attempt(compute, report):
                    return
            except GroupBrokenError as error:
                self._membership.give_up_group(str(error))

    def _attempt(self, compute: Callable[[QuorumGroup], None], report: Callable[[], Report]) -> bool:
        if self._admits_now and self._membership.group is not None:
            raise GroupBrokenError("a worker joins")
        if self._membership.group is None and self._form_group() is Action.COMMIT:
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
    def _admits_now(self) -> bool:
        """Whether the group makes room for a worker, which can only begin with the first backward pass of a step."""
        return self._admits and self.commits.standing.sums == 0

    def overlap_next_pass(self) -> None:
        """Send the buckets during the next backward pass, which must be the last one before the sum."""
        self.buckets.send_when_ready(self._membership.group if self._overlaps and not self._admits_now else None)

    def drop_gradient(self) -> None:
        """Forget all passes of this worker for the present sum."""
        for parameter in self.buckets.parameters:
            parameter.grad = None
        for total in self.totals:
            total.zero_()
        self._state.restore_buffers()
        self.samples, self.held = 0, []

    def follow_parameters(self) -> None:
        """Make new buckets if other parameters are trained now. No sum may be under way."""
        if self._has_other_parameters():
            self.buckets.close()
            self.buckets = Buckets(self._state.trained(), self._on_gradient)

    def _has_other_parameters(self) -> bool:
        return [*map(id, self._state.trained())] != [*map(id, self.buckets.parameters)]

    # ---- send and commit

    def _send(self, group: QuorumGroup) -> None:
        self.buckets.send_rest(group)
        change = self._state.change_of_buffers().mul_(self.samples)
        self._further_sums = [change, *(total.clone() for total in self.totals)]
        waits = [group.begin_sum(tensor) for tensor in self._further_sums if tensor.numel()]
        self.buckets.wait()
        for wait in waits:
            wait()
        self.sent_bytes += all_reduce_bytes(self.buckets.nbytes + change.nbytes, group.size)
        self.commits.sum_arrived()

    def _commit(self, group: QuorumGroup, own: Report) -> bool:
        """Exchange the reports. Commit the sum and return True, unless they show that it has to be formed again."""
        own = own._replace(
            samples=self.samples,
            learning_rates=self._state.learning_rates(),
            sees_applicant=self._membership.has_applicant(),
            send_again=self.buckets.changed_late or self._has_other_parameters(),
        )
        has_gradient = np.packbits([one.grad is not None for one in self.buckets.parameters])
        messages = group.gather_bytes(_REPORT.pack(*own) + has_gradient.tobytes())
        reports = [Report(*_REPORT.unpack_from(message)) for message in messages]
        self._check_agreement(own, reports)
        if any(one.send_again for one in reports):
            self.commits.discard()
            self._overlaps &= not self.buckets.changed_late
            self.buckets.forget_sums()
            self.follow_parameters()
            self.covered = [range(int(own.batch))]
            return False
        used = np.bitwise_or.reduce([np.frombuffer(message, np.uint8, offset=_REPORT.size) for message in messages])
        self._deliver(Outcome(reports, [*map(bool, np.unpackbits(used, count=len(self.buckets.parameters)))]))
        self.has_fresh_outcome = True
        self.covered = []
        self._admits = all(one.sees_applicant for one in reports)
        return True

    def _check_agreement(self, own: Report, reports: Sequence[Report]) -> None:
        """End a worker whose loop has gone another way than that of the longest-serving one. The others go on."""
        seats = self._membership.quorum.seats
        first = reports[max(range(len(seats)), key=lambda index: (seats[index].attempt, -index))]
        if all(_agree(one, first) for one in reports):
            return
        self.commits.discard()
        if own.batch != first.batch:
            raise UserError(
                f"got a batch of {own.batch:.0f} samples, expected {first.batch:.0f} as on the other workers: all of"
                " them must load the same global batch for a step"
            )
        if not _agree(own, first):
            raise UserError(
                f"got the learning rate {own.learning_rates:g}, expected {first.learning_rates:g} as on the other"
                " workers; compute it from exchange.steps, or call exchange.share(scheduler) before the loop"
            )
        raise GroupBrokenError("a worker has a different batch size or learning rate")

    def _deliver(self, outcome: Outcome) -> None:
        self.commits.commit()
        self.outcome = outcome
        samples = int(sum(one.samples for one in outcome.reports))
        batch = int(outcome.reports[0].batch)
        assert samples == batch or not batch, "every sample is in exactly one gradient"
        self.buckets.deliver(outcome.used, divisor=1 if batch else samples)
        change, *totals = self._further_sums
        self._state.change_buffers(change.div_(max(1, samples)))
        for own, total in zip(self.totals, totals, strict=True):
            own.copy_(total)
        self._further_sums = []
        self.samples, self.held = 0, []

    # ---- a new group

    def _form_group(self) -> Action:
        """Form a group in which all members have one state, and return how this worker has reached it."""
        commits = self.commits
        self._admits = self.has_fresh_outcome = False
        group = self._membership.form_group(self._interrupted, commits.standing.steps)
        greetings = group.gather(
            {
                "standing": commits.standing,
                "held": [(part.start, part.stop) for part in self.held],
                "outcome": self.outcome,
                "split": self._split.state.model_dump(),
            }
        )
        standings = [Standing(*greeting["standing"]) for greeting in greetings]
        source, actions = reconcile(standings)
        action = actions[group.rank]
        reports, used = greetings[source]["outcome"]
        outcome = Outcome([Report(*one) for one in reports], used)
        if Action.RECEIVE in actions:
            state = self._state.state_dict() if group.rank == source else None
            state = transfer_state(group, source, state, receives=action is Action.RECEIVE)
            if state is not None:
                self._receive(state, standings[source])
                self.outcome = outcome  # this member may be the source of the next group
        group.barrier()

        self._membership.confirm()
        commits.enter_group(hashlib.sha256(repr(self._membership.quorum).encode()).hexdigest()[:16])
        self.groups += 1
        self._split.state = SplitState.model_validate(greetings[source]["split"])
        if action is Action.COMMIT:
            self._deliver(outcome)
        commits.discard()
        self.buckets.forget_sums()
        self._keep_passes(greetings, actions, group.rank)
        ranks = [member.rank for member in self._membership.members]
        _log.info("worker %d: trains with workers %s from step %d", ranks[group.rank], ranks, standings[source].steps)
        return action

    def _receive(self, state: dict[str, Any], source: Standing) -> None:
        if source.sums != self.commits.standing.sums:
            raise RuntimeError(
                f"this worker has run {self.commits.standing.sums} backward passes in the current step, but the other"
                f" workers have run {source.sums}; it must be restarted to rejoin them"
            )
        # A compiled model makes its first backward pass before the start. That is valid if all began with one seed.
        if self.held or source.steps != self.commits.standing.steps or not self._state.has_weights_of(state):
            self.drop_gradient()
        self._state.load_state_dict(state)
        self.commits.received(source)
        self._on_state(source.steps)

    def _keep_passes(self, greetings: Sequence[Any], actions: Sequence[Action], rank: int) -> None:
        """Find the samples that need not be computed again. Two members have the same if one was left behind."""
        self.covered = []
        for index, (greeting, action) in enumerate(zip(greetings, actions, strict=True)):
            held = [range(*part) for part in greeting["held"]] if action is Action.CONTINUE else []
            if not any(one.start < other.stop and other.start < one.stop for one in held for other in self.covered):
                self.covered += held
            elif index == rank:
                self.drop_gradient()


def _agree(one: Report, other: Report) -> bool:
    """Return whether two loops agree. A schedule may round differently on different processors."""
    tolerance = 1e-9 * abs(other.learning_rates)
    return one.batch == other.batch and abs(one.learning_rates - other.learning_rates) <= tolerance
