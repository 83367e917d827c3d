"""Runs the collectives of one of the script's process groups, despite worker failures.

A collective gets its result in the first of these ways that applies:

1. Directly from the existing gloo or NCCL group, if it is intact and all ranks are known to make the same calls.
2. From the result cache, if the collective completed before this process was restarted, or without this process. With
   `balanced_sync`, the journal answers all but the most recent of these calls before they get here.
3. From a group of the live ranks, after a membership agreement (see roll_call.py).

If none applies, `CollectiveWork._handle_missing_result` decides what happens.
"""

import contextlib
import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from gosgd.extras.run import deviations
from gosgd.extras.run.collectives.call import CPU, CollectiveCall, Needs, Restore
from gosgd.extras.run.collectives.kept_results import KeptResult, KeptResults
from gosgd.extras.run.collectives.plain_groups import plain_group
from gosgd.extras.run.collectives.roll_call import Invitation, LostRankError, RollCalls, Team
from gosgd.extras.run.ranks.ranks import RESTART_S, Presence, Ranks
from gosgd.extras.run.ranks.status import START, Status
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, format_backend_error
from gosgd.launch.diagnosis.waits import WaitContext
from gosgd.utils.errors import UserError


class Situation(NamedTuple):
    """The circumstances in which the script calls a collective, which determine how missing ranks are handled.

    Attributes:
        is_in_step: whether the call is part of a training step. With local steps, a reduction there does not wait for a
            restarting rank.
        is_lockstep: whether this rank will take part in every remaining collective of this training phase.
        is_for_log: whether a trainer is known to use the result only to log a mean.
        is_plain: whether this rank is ready to run the rest of the script as under torchrun.
        waits_for_restart: whether the call waits for a restarting rank as long as a `balanced_sync` step would, even
            outside steps.
    """

    is_in_step: bool = False
    is_lockstep: bool = False
    is_for_log: bool = False
    is_plain: bool = False
    waits_for_restart: bool = False


class _Intent(NamedTuple):
    """What a rank tells the others about its collective during the membership agreement; see `Situation`."""

    operation: str
    is_lockstep: bool
    is_plain: bool


class GroupState:
    """This process's state for one of the script's process groups.

    Attributes:
        name: the group's name, which is the same in all processes.
        members: the global ranks in the group.
        uses_gpus: whether the script requested a backend that accepts GPU tensors.
        direct: for each device type, the `Team` that can be used without a membership agreement, and the training phase
            (`Position.training`) for which that holds.
        pending: the collectives that have started but have not been waited for, oldest first.
        options, device_id: the `pg_options` and `device_id` with which the script created the group.
        plain: an unmodified process group that runs all operations once the members agree to run as under torchrun.
    """

    def __init__(
        self, ranks: Ranks, results: KeptResults, name: str, members: Sequence[int], timeout_s: float, uses_gpus: bool
    ) -> None:
        self.ranks = ranks
        self.results = results
        self.name = name
        self.members = list(members)
        self.timeout_s = timeout_s
        self.uses_gpus = uses_gpus
        self.roll_calls = RollCalls(ranks, timeout_s)
        self.direct: dict[str, tuple[Team, int]] = {}
        self.pending: list[CollectiveWork] = []
        self.options: Any = None
        self.device_id: torch.device | None = None
        self.plain: dist.ProcessGroup | None = None
        self.warned: set[tuple[Any, ...]] = set()
        self._position = START
        self._counts: Counter[str] = Counter()

    @property
    def counts(self) -> Counter[str]:
        """The number of operations of each kind that this process has started at its current position."""
        if self._position != self.ranks.own.position:
            self._position, self._counts = self.ranks.own.position, Counter()
        return self._counts

    def count_operation(self, call: CollectiveCall) -> tuple[str, WaitContext]:
        """Count a new collective. Return its name, which is the same on all ranks, and its `WaitContext`."""
        counts = self.counts
        counts["collective"] += 1
        waiting = self.ranks.waits.begin(call.name, self.members, self.name, self._position)
        return f"{self.name}-{self._position}-{counts['collective'] - 1}", waiting

    def pass_operation(self, call: CollectiveCall, values: Sequence[Tensor] | None) -> None:
        """Count a collective answered by the journal. Publish `values`, if given, for ranks still waiting in it."""
        name, _ = self.count_operation(call)
        if values is not None:
            self.results.write(
                KeptResult(f"result-{name}", self._position, call.name, values), is_in_step=True, is_news=True
            )

    def warn_once(self, key: tuple[Any, ...], message: str) -> None:
        if key not in self.warned:
            self.warned.add(key)
            deviations.warn(message)


class ScriptWork(dist.Work):
    """The subset of torch's `Work` interface that scripts use. This base class represents a completed operation."""

    def __init__(self, call: CollectiveCall) -> None:
        super().__init__()
        self.call = call

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def result(self) -> list[Tensor]:
        self.wait()
        return list(self.call.results)

    def get_future(self) -> Future[list[Tensor]]:
        """Block until the results are ready, and return them in a completed future."""
        future: Future[list[Tensor]] = Future()
        future.set_result(self.result())
        return future


class CollectiveWork(ScriptWork):
    """A fault-tolerant collective. The constructor starts it.

    Attributes:
        is_from_cache: whether the result came from the result cache.

    Raises:
        LostRankError: the collective cannot complete correctly. `wait` can raise this too.
        UserError: the ranks call different collectives.
    """

    def __init__(self, group: GroupState, call: CollectiveCall, situation: Situation) -> None:
        super().__init__(call)
        self.is_from_cache = False
        self._group, self._situation = group, situation
        self._ranks = group.ranks
        self._position = position = group.ranks.own.position
        self._name, self._waiting = group.count_operation(call)
        self._began_at = time.monotonic()
        self._device = call.device if group.uses_gpus else CPU
        self._attempts: Iterator[Team] | None = None
        self._running: tuple[Team, CollectiveCall, dist.Work, list[Tensor]] | None = None
        self._restore: Restore | None = None
        team, training = group.direct.get(self._device.type, (None, 0))
        if team is None or team.is_closed or training != position.training or not self._start(team, call):
            while group.pending:  # membership agreements must happen in the same order on all ranks
                group.pending[0].wait()
            with self._ranks.waiting(), self._waiting:
                self._start_after_agreement()
        if self._running is not None:
            group.pending.append(self)
            # The confirming barrier must come at the same point in every rank's sequence of collectives.
            if self._needs_confirmation(*self._running[:2]):
                self.wait()
        else:
            self._forget_attempts()

    def wait(self, timeout: timedelta | None = None) -> bool:
        pending = self._group.pending
        while self._running is not None:
            if pending[0] is not self:
                pending[0].wait()
                continue
            try:
                with self._ranks.waiting(), self._waiting:
                    self._complete()
            finally:
                if self._running is None:
                    pending.remove(self)
                    self._forget_attempts()
        return True

    def _forget_attempts(self) -> None:
        """Drop the iterator of attempts, whose reference cycle would keep the script's tensors alive."""
        self._attempts = None

    def is_completed(self) -> bool:
        if self._running is None:
            return True
        team, _, work, _ = self._running
        try:
            team.check()
        except GroupBrokenError:
            return self.wait()
        self._ranks.while_waiting()
        # Check `is_closed` first: in torch 2.16, the `Work` of a closed NCCL group points to its freed backend.
        return (team.is_closed or work.is_completed()) and self.wait()

    # ---- running on gloo or NCCL

    def _start(self, team: Team, call: CollectiveCall) -> bool:
        """Start the collective on `team`, and return False if its group is broken. Invalid arguments raise here."""
        try:
            work, values = self._launch(team, call)
        except (GroupBrokenError, dist.DistError) as error:
            team.give_up(format_backend_error(error))
            return False
        team.group.track(work, on_nccl=team.device_for(self._device) != CPU)
        team.count_operation()
        self._running = team, call, work, values
        return True

    def _launch(self, team: Team, call: CollectiveCall) -> tuple[dist.Work, list[Tensor]]:
        """Launch the collective on copies of the tensors, or in place if the GPU has no memory for copies."""
        with contextlib.suppress(torch.OutOfMemoryError):
            return call.start(team.process_group, team.device_for(self._device), self._group.results.spare)
        restore = call.back_up(CPU)
        work = call.start_in_place(team.process_group)
        self._restore = restore
        return work, list(call.results)

    def _undo_in_place(self) -> None:
        if self._restore is not None:
            torch.accelerator.synchronize(self._device)  # an aborted kernel may still be running
            self._restore()
            self._restore = None

    def _complete(self) -> None:
        """Wait for the running collective and deliver its results. If it fails, start the next attempt."""
        assert self._running is not None
        team, call, work, values = self._running
        try:
            team.group.wait(work)
            if self._restore is not None:
                values = [value.detach().to(CPU) for value in values]
                self._undo_in_place()
            if self._needs_confirmation(team, call):
                self._confirm(team, call, values)
        except GroupBrokenError as error:
            self._running = None
            team.give_up(str(error))
            self._undo_in_place()
            self._start_after_agreement()
        else:
            self._running = None
            self._deliver(call, values, team.ranks)

    def _needs_confirmation(self, team: Team, call: CollectiveCall) -> bool:
        """Return whether a barrier has to confirm that the collective succeeded on all ranks.

        If results differ between ranks, a sender can finish before the receiver has cached its result, which no other
        rank could provide later. With NCCL, a collective completes with arbitrary values if another member aborts it.
        """
        return not call.is_common or team.device_for(self._device) != CPU

    def _confirm(self, team: Team, call: CollectiveCall, values: Sequence[Tensor]) -> None:
        """Wait until the collective has succeeded on all ranks, and each has cached its rank-specific result."""
        if team.device_for(self._device) != CPU:
            team.group.barrier()
        if call.is_common:
            return
        if call.delivers and values:
            own = KeptResult(f"result-{self._name}-{self._ranks.rank}", self._position, call.name, values)
            self._group.results.write(own, self._situation.is_in_step)
        team.group.barrier()

    def _deliver(self, call: CollectiveCall, values: Sequence[Tensor], present: Sequence[int]) -> None:
        """Deliver the results computed by the `present` ranks to the script, and cache them."""
        group, is_in_step = self._group, self._situation.is_in_step
        has_all_ranks = len(present) == len(group.members)
        call.scale(values, len(group.members) / len(present))
        if not has_all_ranks:
            self._ranks.before_missing_part()
            self._warn_of_missing(present)
        call.deliver(values)
        common = KeptResult(f"result-{self._name}", self._position, call.name, values if call.is_common else None)
        if not is_in_step or self._attempts is not None:
            group.results.write(common, is_in_step, is_news=not has_all_ranks)
        elif self._ranks.has_extra_workers:  # extra workers need the result now to continue their step
            group.results.publish()
            group.results.write(common, is_in_step, is_news=True)
        else:
            group.results.hold(common)

    def _warn_of_missing(self, present: Sequence[int]) -> None:
        missing = ", ".join(str(rank) for rank in self._group.members if rank not in present)
        if self.call.name == "barrier" and (self._situation.waits_for_restart or self._position == START):
            line = f"torch.distributed.barrier has ended without rank {missing}, which is down, stopped or unreachable"
            self._group.warn_once(("barrier", missing), line)
        elif self.call.needs is not Needs.SOURCE and self.call.results:
            when = f" in epoch {self._position.epoch}" if self._position.epoch else ""
            self._group.warn_once(
                (*self._position[:2], missing),
                f"the result of torch.distributed.{self.call.name}{when} lacks the contribution of rank {missing},"
                " which is down, stopped or has had fewer batches; sums are scaled up to compensate",
            )

    # ---- membership agreement

    def _start_after_agreement(self) -> None:
        """Agree on the live ranks and start the next attempt. If no attempt is needed, finish the collective here."""
        group, ranks, call = self._group, self._ranks, self.call
        group.results.publish()
        if self._attempts is None:
            about = _Intent(call.name, self._situation.is_lockstep, self._situation.is_plain)
            candidates = lambda: group.members  # noqa: E731
            name, subject = f"call-{self._name}", f"torch.distributed.{call.name}"
            invitation = Invitation(
                name, subject, about, self._device, candidates, self._should_wait_for, self._is_done, group.options
            )
            self._attempts = (
                iter(()) if ranks.is_extra_worker or ranks.replays else group.roll_calls.attempts(invitation)
            )
        for team in self._attempts:
            self._join_team(team)
            has_all_ranks = team.ranks == group.members
            if not has_all_ranks:
                self._check_ended_ranks()
            # A collective that needs all ranks gets here without some of them only if its result is just logged.
            if len(team.ranks) == 1 or (call.needs is Needs.ALL and not has_all_ranks):
                values = [value.to(CPU, copy=True) for value in call.alone(1)]
                self._deliver(call.among([0]) if call.name == "reduce" else call, values, [ranks.rank])
                return
            if self._start(
                team, call if has_all_ranks else call.among([group.members.index(one) for one in team.ranks])
            ):
                return
        ranks.wait(self._is_done)
        self._check_ended_ranks()
        self._replay()

    def _check_ended_ranks(self) -> None:
        """Raise a `LostRankError` if a rank of a synchronous job has ended without calling this operation."""
        is_strict = (
            self._situation.waits_for_restart and self._situation.is_lockstep and not self._ranks.is_extra_worker
        )
        if is_strict and (rank := self._ranks.ended_without(self._waiting.wait)) is not None:
            raise LostRankError(
                f"torch.distributed.{self.call.name} cannot complete correctly without rank {rank}, whose script has"
                " ended; all ranks must call the same collective operations in the same order"
            )

    def _join_team(self, team: Team) -> None:
        """Check that all members call the same collective, and decide if later ones can skip the agreement."""
        group, ranks = self._group, self._ranks
        for rank, entry in team.entries.items():
            if entry.about.operation != self.call.name:
                raise UserError(
                    f"rank {ranks.rank} calls torch.distributed.{self.call.name} while rank {rank} calls"
                    f" {entry.about.operation}; all ranks must call the same collective operations in the same order"
                )
        if not ranks.own.in_step:
            ranks.set_in_step(all(other is None or other.position <= self._position for other in self._others()))
        group.direct.pop(self._device.type, None)
        if team.ranks == group.members and all(entry.about.is_lockstep for entry in team.entries.values()):
            group.direct[self._device.type] = team, self._position.training
        if team.ranks == group.members and all(entry.about.is_plain for entry in team.entries.values()):
            name = f"store-{self._name}"
            group.plain = plain_group(
                ranks, name, group.members, group.timeout_s, group.uses_gpus, group.options, group.device_id
            )

    def _others(self) -> list[Status | None]:
        return [self._ranks.status(rank) for rank in self._group.members if rank != self._ranks.rank]

    def _should_wait_for(self, rank: int, status: Status | None) -> bool:
        """Return whether to keep waiting for a rank that has not joined the membership agreement."""
        call, ranks = self.call, self._ranks
        is_source = call.needs is Needs.SOURCE and rank == self._group.members[call.options.rootRank]
        is_needed = is_source or (call.needs is Needs.ALL and not self._situation.is_for_log)
        timeout_s = _timeout_of(call) or self._group.timeout_s
        if (
            self._situation.waits_for_restart
            and status
            and status.position > START
            and ranks.is_returning(rank, status)
        ):
            # A replay that is making progress must not time out.
            self._began_at = max(self._began_at, ranks.last_progress(rank, status))
        if is_needed or self._position == START:
            restart_s = math.inf
        elif self._situation.waits_for_restart or self._situation.is_in_step:
            restart_s = 0.0
        else:
            restart_s = min(RESTART_S, timeout_s / 2)
        if not is_needed and not ranks.is_awaited(rank, status, restart_s):
            has_time = time.monotonic() - self._began_at < timeout_s / 2
            return self._situation.waits_for_restart and has_time and ranks.is_returning(rank, status)
        if not self._is_done():
            check_patience(ranks, call.name, rank, status, timeout_s - (time.monotonic() - self._began_at))
        return True

    def _is_done(self) -> bool:
        """Return whether the other ranks have already completed this collective or moved past it."""
        ranks = self._ranks
        others = {rank: ranks.status(rank) for rank in self._group.members if rank != ranks.rank}
        living = [status for rank, status in others.items() if status and ranks.responds(rank, status)]
        if ranks.board.has(f"result-{self._name}"):
            return True
        # Ranks that hold cached results will publish them when they notice that this rank is missing.
        if any(status.holds_results for status in living):
            return False
        has_passed = any(status and status.position > self._position for status in others.values())
        is_left_alone = ranks.is_extra_worker and all(
            ranks.presence(*other) is Presence.ABSENT for other in others.items()
        )
        # An extra worker always counts as replaying. Before training, though, it may be ahead of the other ranks, or
        # their records may not have arrived yet.
        may_be_early = ranks.is_extra_worker and self._position == START
        return has_passed or (ranks.replays and not may_be_early) or is_left_alone

    # ---- finishing without communication

    def _replay(self) -> None:
        """Deliver the cached result that the other ranks or this rank's previous process received."""
        group, ranks, call = self._group, self._ranks, self.call
        name = f"result-{self._name}"
        kept = group.results.read(f"{name}-{ranks.visible_rank}") or group.results.read(name)
        # A member of synchronous training gets here only because a peer failed mid-collective, so it is not behind.
        is_member = self._situation.waits_for_restart and self._situation.is_lockstep
        if kept is not None and not is_member:
            ranks.set_in_step(False)
        operation, values = kept or (call.name, None)
        fits = values is None or not call.delivers or _layout(values) == _layout(call.results)
        # A script that resumes from its own checkpoint may call different collectives.
        if operation != call.name or not fits:
            group.counts["collective"] -= 1
            values = None
        if values is not None:
            self.is_from_cache = True
            call.deliver(values)
        elif not call.results or not call.delivers:
            call.deliver(call.results)
        else:
            self._handle_missing_result()

    def _handle_missing_result(self) -> None:
        """Use this rank's own values if that cannot change the job's result. Otherwise raise a `LostRankError`."""
        group, ranks, call, situation = self._group, self._ranks, self.call, self._situation
        has_no_effect = ranks.replays or ranks.is_extra_worker
        is_harmless = has_no_effect and (situation.is_in_step or call.needs is Needs.SOURCE)
        if not (is_harmless or call.needs is Needs.ANY or situation.is_for_log):
            raise LostRankError(
                f"rank {ranks.rank} has no result for torch.distributed.{call.name}: the other ranks are at a"
                " different point in the script and no longer have the result cached"
            )
        call.deliver(call.alone(len(group.members)))
        if not has_no_effect:
            self._warn_of_missing([ranks.rank])
        elif not situation.is_for_log and not ranks.is_extra_worker:
            group.warn_once(
                ("repeated",),
                f"the restarted rank {ranks.rank} repeats torch.distributed.{call.name} with its own values only,"
                " because the original result was not cached; this does not affect its model, but it does affect"
                " metrics accumulated from the result",
            )


def check_patience(ranks: Ranks, operation: str, rank: int, status: Status | None, left_s: float) -> None:
    """Raise a `LostRankError` if a rank that the operation needs is gone permanently, or the timeout has expired."""
    if ranks.is_lost(rank, status):
        ranks.while_waiting()  # the rank may have exited on a stop signal, which ends this script too
        why = "whose script has ended" if status is not None and status.ended else "which has no restart left"
        raise LostRankError(f"torch.distributed.{operation} cannot complete correctly without rank {rank}, {why}")
    if left_s < 0:
        raise LostRankError(f"torch.distributed.{operation} timed out waiting for rank {rank}")


def _timeout_of(call: CollectiveCall) -> float:
    """Return the timeout in seconds that the script set for this call, or 0 if it set none."""
    return max(0.0, float(call.options.timeout.total_seconds()))


def _layout(tensors: Sequence[Tensor]) -> list[tuple[int, torch.dtype]]:
    return [(tensor.numel(), tensor.dtype) for tensor in tensors]
