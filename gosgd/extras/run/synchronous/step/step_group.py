"""The fault-tolerant process group for DDP's gradients. Each rank applies each all-reduce exactly once.

The all-reduces of a backward pass run in the background. The group's members then *commit* them, using the protocol in
balanced_sync/commits.py: they all-gather a report, and a member that has received every report knows that all members
have the results. After a failure, a member either learns that another one has committed, or all members repeat the
operations together. A member that has committed may be busy for a long time, so it publishes its commit state on the
board instead of waiting to share it in the next process group.

gloo works on copies, because its threads may write to a tensor long after a failure. NCCL works in place to save GPU
memory, and its inputs are restored before they are used again.
"""

import hashlib
import json
import math
import pickle
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import timedelta
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from gosgd.extras.run.collectives.call import CPU, CollectiveCall, Restore
from gosgd.extras.run.collectives.operations import ScriptWork
from gosgd.extras.run.collectives.roll_call import Invitation, LostRankError, RollCalls, Team
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import START, Status
from gosgd.gossip.communication.membership.failure_detector import Liveness
from gosgd.gossip.methods.balanced_sync.commits import CatchUpAction, CommitState, CommitTracker, reconcile
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, format_backend_error
from gosgd.gossip.methods.balanced_sync.quorum import has_majority
from gosgd.launch.diagnosis.waits import GRADIENT_ALL_REDUCE

_CONNECTED = "founders-connected"


class GroupListener(Protocol):
    """Callbacks for missing ranks. Each callback may abort the operation by raising an exception."""

    def on_member_lost(self, rank: int) -> None:
        """Called when a former member is missing from a newly formed process group."""

    def on_incomplete_group(self) -> None:
        """Called before the first operation of a new process group that lacks one of the job's initial ranks."""

    def on_gradient_lost(self, missing: Sequence[int]) -> None:
        """Called before an all-reduce is retried without the `missing` ranks, if the local gradient was lost."""

    def may_wait_for(self, rank: int, has_gradient: bool) -> bool:
        """Return whether the current gradient all-reduce may wait for a rank that is being restarted."""

    def on_minority(self, unreachable: Sequence[int]) -> None:
        """Called while this rank lacks a quorum and waits for ranks that may be beyond a network partition."""


class GroupMember(NamedTuple):
    """Identifies the process that currently holds a rank in the group.

    Attributes:
        generation: the process's restart count; None until the initial ranks have formed their first process group.
        since: the number of commits before the process was admitted.
    """

    generation: int | None
    since: int = 0


class StepWork(ScriptWork):
    """A collective on the `StepGroup`. If ranks are missing, a sum is scaled up to the script's world size.

    Args:
        is_deferred: whether `StepGroup.finish` is guaranteed to be called before anything waits on the future.
        prepare_restore: called before NCCL overwrites the inputs. Returns a function that restores them, or None.
    """

    def __init__(
        self, group: StepGroup, call: CollectiveCall, is_deferred: bool, prepare_restore: Callable[[], Restore | None]
    ) -> None:
        super().__init__(call)
        self._group = group
        self._is_deferred = is_deferred
        self._prepare_restore = prepare_restore
        self._restore: Restore | None = None
        self._is_overwritten = False
        self._future: Future[list[Tensor]] = Future()
        self.running: tuple[dist.Work, list[Tensor]] | None = None

    def start_in_place(self, group: dist.ProcessGroup) -> tuple[dist.Work, list[Tensor]]:
        """Start the collective in place, without copying its tensors. Return the work handle and the output tensors."""
        self._restore = self._restore or self._prepare_restore()
        work = self.call.start_in_place(group)
        self._is_overwritten = True
        return work, list(self.call.results)

    @property
    def can_be_restored(self) -> bool:
        return not self._is_overwritten or self._restore is not None

    def restore(self) -> bool:
        """Restore the inputs after the process group was aborted. If that is impossible, zero them and return False."""
        if not self._is_overwritten:
            return True
        self._is_overwritten = False
        torch.accelerator.synchronize(self.call.device)  # an aborted kernel may still be running
        if self._restore is None:
            for tensor in self.call.inputs:
                tensor.zero_()
            return False
        self._restore()
        return True

    def wait(self, timeout: timedelta | None = None) -> bool:
        if not self._future.done():
            self._group.finish()
        return True

    def is_completed(self) -> bool:
        return self._future.done()

    def get_future(self) -> Future[list[Tensor]]:
        if not self._is_deferred:
            self.wait()
        return self._future

    def complete(self) -> None:
        self.running = self._restore = None
        self._future.set_result(list(self.call.results))


class _UncommittedResults(NamedTuple):
    """Results that are complete on this rank but not yet committed here. Other ranks may have committed them."""

    ranks: list[int]
    values: list[list[Tensor]]


class StepGroup:
    """Runs DDP's all-reduces among the live ranks, which either all commit a result or all retry the operation.

    Attributes:
        members: the group's processes by rank. Empty in a process outside the group, whose operations are no-ops.
        device, timeout_s, options: copied from the script's models and process group.
        reports: each rank's report from the last commit.
        is_waiting: whether this process is inside `finish`.
        awaits_restart: whether `finish` is waiting for a rank that is being restarted.
    """

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self.device = CPU
        self.timeout_s = math.inf
        self.options: Any = None
        self._membership_agreements: RollCalls | None = None
        self._team: Team | None = None
        self._commits = CommitTracker("start", 0)
        self._pending: list[StepWork] = []
        self._uncommitted: _UncommittedResults | None = None
        self._has_gradients = self._expects_restart = self._is_unpublished = False
        self._began_at = 0.0
        self._spare_buffers: list[Tensor] = []
        self._messages: dict[int, bytes] = {}
        self._earlier_members: list[dict[int, GroupMember]] = []
        self.members: dict[int, GroupMember] = {}
        self.reports: dict[int, bytes] = {}
        self.is_waiting = self.awaits_restart = False

    def attach(self, listener: GroupListener, report: Callable[[], bytes]) -> None:
        """Set the callbacks before the first operation. `report` must return bytes of equal length on all ranks."""
        self._listener = listener
        self._report = report

    @property
    def standing(self) -> CommitState:
        """This rank's commit state: the ID of its last commit and, in `sums`, the number of commits so far."""
        return self._commits.standing._replace(pending=None)

    @property
    def has_all_initial_ranks(self) -> bool:
        return all(rank in self.members for rank in range(self._ranks.size))

    @property
    def has_pending(self) -> bool:
        return bool(self._pending)

    # ---- operations

    def begin(
        self,
        call: CollectiveCall,
        is_deferred: bool = False,
        prepare_restore: Callable[[], Restore | None] | None = None,
    ) -> StepWork:
        """Start an all-reduce, or a broadcast from the lowest live rank. By default, the inputs are backed up."""
        work = StepWork(self, call, is_deferred, prepare_restore or (lambda: call.back_up(call.device)))
        if not self.members:
            work.complete()
            return work
        if not self._pending:
            self._waiting = self._ranks.waits.begin_sum(list(self.members), self._commits.standing.sums)
        self._pending.append(work)
        if self._team is not None:
            self._start(work, self._team)
        return work

    def begin_gradients(
        self, call: CollectiveCall, is_deferred: bool, prepare_restore: Callable[[], Restore | None]
    ) -> StepWork:
        """Start a gradient all-reduce. Unlike other operations, it waits for ranks that are being restarted."""
        if self._expects_restart and not self._pending:
            self._leave_process_group()
        self._has_gradients, self._expects_restart = bool(self.members), False
        return self.begin(call, is_deferred, prepare_restore)

    def gather(self, value: Any) -> list[Any]:
        """All-gather a small value. It is sent as JSON, not pickled, because gloo does not authenticate the sender."""
        own = json.dumps(value).encode()
        rows = torch.zeros(max(self.members, default=self._ranks.rank) + 1, 1024, dtype=torch.uint8, device=CPU)
        rows[self._ranks.rank, : len(own)] = torch.frombuffer(bytearray(own), dtype=torch.uint8)
        self.begin(sum_of(rows, dist.ReduceOp.MAX)).wait()
        return [json.loads(row.numpy().tobytes().rstrip(b"\0")) for row in rows if row.any()]

    def gather_bytes(self, own: bytes) -> dict[int, bytearray]:
        lengths = dict(self.gather((self._ranks.rank, len(own))))
        joined = torch.zeros(sum(lengths.values()), dtype=torch.uint8, device=CPU)
        parts = dict(zip(lengths, torch.split(joined, list(lengths.values())), strict=True))
        if self._ranks.rank in parts:
            parts[self._ranks.rank].copy_(torch.frombuffer(bytearray(own), dtype=torch.uint8))
        self.begin(sum_of(joined, dist.ReduceOp.MAX)).wait()
        return {rank: bytearray(part.numpy().data) for rank, part in parts.items() if part.any()}

    def _start(self, work: StepWork, team: Team) -> None:
        work.running = None
        if team.group.size == 1:
            return
        on_nccl = team.device_for(work.call.device) != CPU
        try:
            group = team.process_group
            work.running = work.start_in_place(group) if on_nccl else work.call.start(group, CPU, self._spare_buffers)
            team.group.track(work.running[0], on_nccl)
        except (GroupBrokenError, dist.DistError) as error:
            team.give_up(format_backend_error(error))

    def finish(self) -> None:
        """Wait for all started operations and commit them. If the group has dropped this rank, `members` is emptied.

        Raises:
            LostRankError: the operations fail although all ranks are alive, or waiting for a rank times out.
        """
        if not self._pending:
            return
        self.is_waiting = True
        try:
            with self._ranks.waiting(), self._waiting:
                if self._team is None or not self._try_to_commit(self._team):
                    self._finish_in_new_group()
        finally:
            self.is_waiting = self.awaits_restart = self._has_gradients = False
            works, self._pending, self._uncommitted = self._pending, [], None
        for work in works:
            work.complete()

    def _try_to_commit(self, team: Team) -> bool:
        try:
            if team.is_closed:
                raise GroupBrokenError("the group is closed")
            values = []
            for work in self._pending:
                if work.running is not None:
                    team.group.wait(work.running[0])
                values.append(list(work.call.results) if work.running is None else work.running[1])
            self._uncommitted = _UncommittedResults(team.ranks, values)
            self._commits.mark_pending()
            messages = team.group.gather_bytes(bytes([self._is_restart_expected()]) + self._report())
        except GroupBrokenError as error:
            team.give_up(str(error))
            self._leave_process_group()
            return False
        self._commit(dict(zip(team.ranks, messages, strict=True)))
        return True

    def _commit(self, messages: dict[int, bytes]) -> None:
        assert self._uncommitted is not None
        present, values = self._uncommitted
        # Extra workers, which joined the running job, have no samples of their own.
        initial_ranks = sum(rank < self._ranks.size for rank in present)
        for work, results in zip(self._pending, values, strict=True):
            work.call.scale(results, self._ranks.size / max(1, initial_ranks))
            work.call.deliver(results)
        # Reuse the host buffers, because page faults on new memory take several times as long as the copy.
        if len(present) > 1:
            self._spare_buffers = [one for results in values for one in results if one.is_cpu and not one.is_sparse]
        self._commits.commit()
        self._earlier_members = []
        self._messages, self._is_unpublished = messages, True
        self._expects_restart = any(message[0] for message in messages.values())
        self.reports = {rank: message[1:] for rank, message in messages.items()}

    # ---- membership changes

    def connect_initial_ranks(self) -> None:
        """Connect all ranks' GPUs at the point where DDP would, so that NCCL errors appear before any training.

        The first all-reduce reuses this process group, unless a rank has been restarted in the meantime.
        """
        if self.device == CPU:
            return
        ranks = self._ranks
        invitation = Invitation(
            "founders",
            "the connection of the GPUs",
            None,
            self.device,
            candidates=lambda: range(ranks.size),
            is_awaited=lambda rank, status: ranks.is_awaited(rank, status, math.inf),
            is_done=lambda: self._board.has(_CONNECTED),
            pg_options=self.options,
        )
        if next(self._attempts(invitation), None) is not None:
            self._board.put(_CONNECTED)

    def _attempts(self, invitation: Invitation) -> Iterator[Team]:
        self._membership_agreements = self._membership_agreements or RollCalls(self._ranks, self.timeout_s)
        return self._membership_agreements.attempts(invitation)

    def _finish_in_new_group(self) -> None:
        self._began_at = time.monotonic()
        name, subject = f"steps-{_short_id(self.standing.committed)}", GRADIENT_ALL_REDUCE
        invitation = Invitation(
            name,
            subject,
            None,
            self.device,
            self._candidates,
            self._should_wait_for,
            self._is_outcome_known,
            self.options,
            self._has_quorum,
        )
        for team in self._attempts(invitation):
            self._enter(team)
            for work in self._pending:
                self._start(work, team)
            if self._try_to_commit(team):
                return
        if (messages := self._committed_elsewhere()) is not None and not self._is_dropped(self._ranks.rank):
            self._commit(messages)
            self._publish_commit()
        else:
            self._restore_inputs()
            self.members = {}

    def _candidates(self) -> list[int]:
        """Return the ranks that may join the next process group: the members and, for gradients, restarted ranks."""
        initial_ranks = range(self._ranks.size) if self._has_gradients else ()
        return [rank for rank in sorted({*self.members, *initial_ranks}) if not self._is_dropped(rank)]

    def _should_wait_for(self, rank: int, status: Status | None) -> bool:
        will_come = self._is_running_member(rank, status)
        if will_come and time.monotonic() - self._began_at > self.timeout_s:
            raise LostRankError(f"the all-reduce of the gradients timed out waiting for rank {rank}")
        if will_come or not self._has_gradients or not self._ranks.is_returning(rank, status):
            return will_come
        assert status is not None
        has_gradient = all(work.can_be_restored for work in self._pending)
        is_in_time = status.position <= self._ranks.own.position or not self._ranks.responds(rank, status)
        is_awaited = is_in_time and self._listener.may_wait_for(rank, has_gradient)
        self.awaits_restart |= is_awaited
        self._began_at = time.monotonic()
        return is_awaited

    def _has_quorum(self, present: Collection[int]) -> bool:
        """Return whether `present` is a majority of each member list since the last commit, as in YAML jobs."""
        for members in (*self._earlier_members, self.members):
            liveness = {rank: self._liveness(rank, member, rank in present) for rank, member in members.items()}
            if not has_majority(sorted(members), present, liveness, needs_member=False):
                missing = [rank for rank in members if rank not in present and liveness[rank] is not Liveness.ENDED]
                if time.monotonic() - self._began_at > self.timeout_s:
                    raise LostRankError(f"the all-reduce of the gradients timed out waiting for rank {missing[0]}")
                self._listener.on_minority(missing)
                return False
        return True

    def _liveness(self, rank: int, member: GroupMember, is_present: bool) -> Liveness:
        status = self._ranks.status(rank)
        is_replaced = status is not None and member.generation not in (None, status.generation)
        if status is None or is_replaced or self._board.has(_drop_record(rank, member.since)):
            return Liveness.ENDED
        if is_present:
            return Liveness.RESPONDS
        liveness = self._ranks.tested_liveness(rank, status)
        # A responsive member still counts towards the quorum, since a network partition may have only just healed.
        has_left = liveness is Liveness.RESPONDS and not self._is_running_member(rank, status)
        return Liveness.FROZEN if has_left else liveness

    def _is_running_member(self, rank: int, status: Status | None) -> bool:
        """Return whether the process described by `status` is in the group and responsive, or is still starting up."""
        ranks, member = self._ranks, self.members.get(rank)
        if status is not None and self._board.has(self._admission_record(rank, status.generation)):
            return ranks.responds(rank, status)
        if member is None:
            return False
        # An initial rank that fails before training starts is simply restarted, and the group waits for it.
        if member.generation is None:
            has_trained = status is not None and (
                status.earlier > START or (status.position > START and not ranks.is_running(rank, status))
            )
            return not has_trained and ranks.is_awaited(rank, status, math.inf)
        return status is not None and status.generation == member.generation and ranks.responds(rank, status)

    def _is_restart_expected(self) -> bool:
        """Return whether a missing rank is being restarted, so that the next all-reduce should wait for it."""
        ranks = self._ranks
        return any(
            ranks.is_returning(rank, ranks.status(rank)) for rank in range(ranks.size) if rank not in self.members
        )

    def _is_outcome_known(self) -> bool:
        """Return whether another rank has committed this rank's pending results, or the group has dropped this rank."""
        return self._is_dropped(self._ranks.rank) or self._committed_elsewhere() is not None

    def _committed_elsewhere(self) -> dict[int, bytes] | None:
        """If another rank has published the commit of this rank's pending results, return that commit's messages."""
        own = self._commits.standing
        record = None if own.pending is None else self._board.get(f"committed-{_short_id(own.pending)}")
        if record is None:
            return None
        other, messages = pickle.loads(record)
        return messages if reconcile([own, other])[1][0] is CatchUpAction.COMMIT else None

    def _admission_record(self, rank: int, generation: int) -> str:
        return f"seated-{rank}.{generation}-{_short_id(self.standing.committed)}"

    def _is_dropped(self, rank: int) -> bool:
        member = self.members.get(rank)
        return member is not None and self._board.has(_drop_record(rank, member.since))

    def _restore_inputs(self) -> bool:
        """Restore the inputs of all pending operations, and return whether that succeeded for all of them."""
        self._uncommitted = None  # restoring the inputs overwrites NCCL's in-place results
        self._commits.discard()
        return all([work.restore() for work in self._pending])  # noqa: C419

    def _enter(self, team: Team) -> None:
        commit_count, members = self.standing.sums, {}
        for rank, entry in team.entries.items():
            member = self.members.get(rank)
            is_new = member is None or self._board.has(self._admission_record(rank, entry.generation))
            members[rank] = GroupMember(entry.generation, commit_count if member is None or is_new else member.since)
        lost = [rank for rank, member in self.members.items() if not _is_same_process(member, members.get(rank))]
        if not self._restore_inputs():
            self._listener.on_gradient_lost(lost)
        if self.awaits_restart:  # a restarted rank that missed this process group must catch up again
            for rank in set(range(self._ranks.size)) - members.keys():
                self._board.put(_drop_record(rank, commit_count))
        for rank in lost:
            if rank not in members:
                self._board.put(_drop_record(rank, self.members[rank].since))
            self._listener.on_member_lost(rank)
        if any(rank not in members for rank in range(self._ranks.size)):
            self._listener.on_incomplete_group()
        self._earlier_members.append(self.members)
        self.members, self._team, self.awaits_restart = members, team, False
        self._commits.enter_group(team.name)

    def _leave_process_group(self) -> None:
        self._publish_commit()
        if self._team is not None:
            self._team.give_up()
            self._team = None

    def _publish_commit(self) -> None:
        if self._is_unpublished:
            self._is_unpublished = False
            standing = self.standing
            self._board.put(f"committed-{_short_id(standing.committed)}", pickle.dumps((standing, self._messages)))

    def serve(self) -> None:
        """Publish the last commit if the process group has failed, because another rank may have missed that commit."""
        if self._team is not None and self._team.has_failed():
            self._publish_commit()

    def admit(self, rank: int, generation: int) -> None:
        """Add a process to the group. All members must call this between the same two commits."""
        self.members[rank] = GroupMember(generation, self.standing.sums)
        self._leave_process_group()

    def enter(self, members: dict[int, GroupMember], standing: CommitState) -> None:
        """Join the group, using the member list and commit state received from a peer."""
        ranks = self._ranks
        self._commits.received(standing)
        self._earlier_members = []
        self.members = members | {ranks.rank: GroupMember(ranks.own.generation, standing.sums)}
        self._board.put(self._admission_record(ranks.rank, ranks.own.generation))

    def expect_departure(self) -> None:
        """Agree on membership before the next operation. All remaining ranks call this between the same commits."""
        self._leave_process_group()

    def leave(self) -> None:
        """Leave the group, so that the other ranks do not wait for this process."""
        if self.members:
            self._board.put(_drop_record(self._ranks.rank, self.members[self._ranks.rank].since))
        self.members = {}
        self._leave_process_group()

    def close(self) -> None:
        """Close the connections. Publish the last commit first, since other ranks may not have completed it yet."""
        self._publish_commit()
        if self._membership_agreements is not None:
            self._membership_agreements.close()


def _is_same_process(before: GroupMember, after: GroupMember | None) -> bool:
    return after is not None and before.generation in (None, after.generation)


def _drop_record(rank: int, since: int) -> str:
    return f"dropped-{rank}-{since}"


def _short_id(commit: str) -> str:
    """Hash a commit ID for use in file names on the board, because the ID itself contains a slash."""
    return hashlib.blake2b(commit.encode(), digest_size=8).hexdigest()


def sum_of(tensor: Tensor, reduction: Any = dist.ReduceOp.SUM) -> CollectiveCall:
    options = dist.AllreduceOptions()
    options.reduceOp = reduction
    return CollectiveCall("all_reduce", "allreduce", ([tensor],), options, [tensor], [tensor])


def broadcast_of(tensors: Sequence[Tensor]) -> CollectiveCall:
    """Return a `CollectiveCall` that broadcasts `tensors` from the lowest live rank."""
    return CollectiveCall("broadcast", "broadcast", (list(tensors),), dist.BroadcastOptions(), tensors, tensors)
