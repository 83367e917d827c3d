"""The group in which DDP all-reduces its gradients. Every member gets every sum exactly once, whoever dies meanwhile.

The operations of a backward pass run in the background. Then the members *commit* them by the rule of
balanced_sync/commits.py: each sends all others a report, and one that has all reports knows that all have the
results. After a failure a member either learns that another one has committed, or all repeat the operations together.
A member that has committed may be busy for long, so it publishes its standing instead of bringing it to the next group.

gloo works on copies, because its threads may write to a tensor long after a failure. NCCL works in place, so that a
GPU needs no further memory, and its inputs are restored before they are used again.
"""

from __future__ import annotations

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
    """Is told of missing ranks. Each method may end the operation with an error."""

    def on_member_lost(self, rank: int) -> None:
        """Is called when a new group lacks a process that was a member."""

    def on_incomplete_group(self) -> None:
        """Is called before a new group that lacks an initial rank makes its first operation."""

    def on_gradient_lost(self, missing: Sequence[int]) -> None:
        """Is called before an all-reduce is repeated with zeros for this member's gradient, and without some ranks."""

    def may_wait_for(self, rank: int, has_gradient: bool) -> bool:
        """Return whether a rank that is being restarted can take part in the current all-reduce of gradients."""

    def on_minority(self, unreachable: Sequence[int]) -> None:
        """Is called while this member waits for ranks that may be training on the other side of a split network."""


class GroupMember(NamedTuple):
    """The process that a rank has in the group.

    Attributes:
        generation: of its process; None until the initial ranks have met.
        since: the number of commits before it was admitted.
    """

    generation: int | None
    since: int = 0


class StepWork(ScriptWork):
    """An operation of the members. A sum is scaled to the number of ranks that the script sees.

    Args:
        is_deferred: whether `StepGroup.finish` is certain to be called before anybody waits for the future.
        prepare_restore: is called before NCCL overwrites the inputs. It returns None if they cannot be restored.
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
        """Begin the operation on its own tensors, and return the work and the results."""
        self._restore = self._restore or self._prepare_restore()
        work = self.call.start_in_place(group)
        self._is_overwritten = True
        return work, list(self.call.results)

    @property
    def can_be_restored(self) -> bool:
        """Whether `restore` will find the inputs."""
        return not self._is_overwritten or self._restore is not None

    def restore(self) -> bool:
        """Undo `start_in_place` after its group is closed. Return False if the inputs are lost; they are zero then."""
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
        """Tell DDP that its tensors have the results."""
        self.running = self._restore = None
        self._future.set_result(list(self.call.results))


class _Sums(NamedTuple):
    """Results that this member has, and that may have been committed."""

    ranks: list[int]
    values: list[list[Tensor]]


class StepGroup:
    """Runs DDP's all-reduces among the living ranks, and commits or repeats them together.

    Attributes:
        members: by rank. It is empty in a process that is not one of them, whose operations have no effect.
        device, timeout_s, options: those of the script's models and of its process group.
        reports: of the last commit, by rank.
        is_waiting: whether this process is inside `finish`.
        awaits_restart: whether it waits there for a rank that is being restarted.
    """

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self.device = CPU
        self.timeout_s = math.inf
        self.options: Any = None
        self._roll_calls: RollCalls | None = None
        self._team: Team | None = None
        self._commits = CommitTracker("start", 0)
        self._pending: list[StepWork] = []
        self._sums: _Sums | None = None
        self._has_gradients = self._expects_return = self._is_unpublished = False
        self._began_at = 0.0
        self._spare: list[Tensor] = []
        self._messages: dict[int, bytes] = {}
        self._earlier_members: list[dict[int, GroupMember]] = []
        self.members: dict[int, GroupMember] = {}
        self.reports: dict[int, bytes] = {}
        self.is_waiting = self.awaits_restart = False

    def attach(self, listener: GroupListener, report: Callable[[], bytes]) -> None:
        """Set the callbacks, before the first operation.

        Args:
            report: returns what this member tells the others with a commit. Its length is the same in all of them.
        """
        self._listener = listener
        self._report = report

    @property
    def standing(self) -> CommitState:
        """The last commit of this member, and in `sums` the number of all commits so far."""
        return self._commits.standing._replace(pending=None)

    @property
    def has_all_initial_ranks(self) -> bool:
        """Whether each rank with which the job has begun is a member."""
        return all(rank in self.members for rank in range(self._ranks.size))

    @property
    def has_pending(self) -> bool:
        """Whether an operation has begun that is not committed."""
        return bool(self._pending)

    # ---- operations

    def begin(
        self,
        call: CollectiveCall,
        is_deferred: bool = False,
        prepare_restore: Callable[[], Restore | None] | None = None,
    ) -> StepWork:
        """Begin an all-reduce, or a broadcast from the lowest member. By default its inputs get a backup."""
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
        """Begin an all-reduce of gradients, which waits for ranks that are being restarted."""
        if self._expects_return and not self._pending:
            self._leave_team()
        self._has_gradients, self._expects_return = bool(self.members), False
        return self.begin(call, is_deferred, prepare_restore)

    def gather(self, value: Any) -> list[Any]:
        """Return a small value of each member. It travels as JSON, because gloo does not authenticate the sender."""
        own = json.dumps(value).encode()
        rows = torch.zeros(max(self.members, default=self._ranks.rank) + 1, 1024, dtype=torch.uint8, device=CPU)
        rows[self._ranks.rank, : len(own)] = torch.frombuffer(bytearray(own), dtype=torch.uint8)
        self.begin(sum_of(rows, dist.ReduceOp.MAX)).wait()
        return [json.loads(row.numpy().tobytes().rstrip(b"\0")) for row in rows if row.any()]

    def gather_bytes(self, own: bytes) -> dict[int, bytearray]:
        """Return the bytes of each member, however many they are."""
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
            work.running = work.start_in_place(group) if on_nccl else work.call.start(group, CPU, self._spare)
            team.group.track(work.running[0], on_nccl)
        except (GroupBrokenError, dist.DistError) as error:
            team.give_up(format_backend_error(error))

    def finish(self) -> None:
        """Complete all operations that have begun. If the others have left this process behind, `members` is empty.

        Raises:
            LostRankError: the operations fail although all members live, or one of them does not come in time.
        """
        if not self._pending:
            return
        self.is_waiting = True
        try:
            with self._ranks.waiting(), self._waiting:
                if self._team is None or not self._try_to_commit(self._team):
                    self._finish_in_new_team()
        finally:
            self.is_waiting = self.awaits_restart = self._has_gradients = False
            works, self._pending, self._sums = self._pending, [], None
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
            self._sums = _Sums(team.ranks, values)
            self._commits.mark_pending()
            messages = team.group.gather_bytes(bytes([self._sees_return()]) + self._report())
        except GroupBrokenError as error:
            team.give_up(str(error))
            self._leave_team()
            return False
        self._commit(dict(zip(team.ranks, messages, strict=True)))
        return True

    def _commit(self, messages: dict[int, bytes]) -> None:
        assert self._sums is not None
        present, values = self._sums
        initial_ranks = sum(rank < self._ranks.size for rank in present)  # an extra worker has no samples of its own
        for work, results in zip(self._pending, values, strict=True):
            work.call.scale(results, self._ranks.size / max(1, initial_ranks))
            work.call.deliver(results)
        if len(present) > 1:  # the first touch of new host memory takes several times as long as a copy
            self._spare = [one for results in values for one in results if one.is_cpu and not one.is_sparse]
        self._commits.commit()
        self._earlier_members = []
        self._messages, self._is_unpublished = messages, True
        self._expects_return = any(message[0] for message in messages.values())
        self.reports = {rank: message[1:] for rank, message in messages.items()}

    # ---- changes of the members

    def connect_initial_ranks(self) -> None:
        """Connect the GPUs of all ranks where DDP does, so that an error of NCCL appears before any work is done.

        The first operation takes over this team, unless a rank has been restarted meanwhile.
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
        self._roll_calls = self._roll_calls or RollCalls(self._ranks, self.timeout_s)
        return self._roll_calls.attempts(invitation)

    def _finish_in_new_team(self) -> None:
        self._began_at = time.monotonic()
        name, subject = f"steps-{_short(self.standing.committed)}", GRADIENT_ALL_REDUCE
        invitation = Invitation(
            name,
            subject,
            None,
            self.device,
            self._candidates,
            self._awaits,
            self._is_decided,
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
        """Return the members, and at an all-reduce of gradients also the initial ranks that may rejoin there."""
        initial_ranks = range(self._ranks.size) if self._has_gradients else ()
        return [rank for rank in sorted({*self.members, *initial_ranks}) if not self._is_dropped(rank)]

    def _awaits(self, rank: int, status: Status | None) -> bool:
        will_come = self._is_seated(rank, status)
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
        """Return whether some ranks have a majority of each set of members since the last commit, as in YAML jobs."""
        for members in (*self._earlier_members, self.members):
            liveness = {rank: self._liveness(rank, seat, rank in present) for rank, seat in members.items()}
            if not has_majority(sorted(members), present, liveness, needs_member=False):
                missing = [rank for rank in members if rank not in present and liveness[rank] is not Liveness.ENDED]
                if time.monotonic() - self._began_at > self.timeout_s:
                    raise LostRankError(f"the all-reduce of the gradients timed out waiting for rank {missing[0]}")
                self._listener.on_minority(missing)
                return False
        return True

    def _liveness(self, rank: int, seat: GroupMember, is_present: bool) -> Liveness:
        status = self._ranks.status(rank)
        is_replaced = status is not None and seat.generation not in (None, status.generation)
        if status is None or is_replaced or self._board.has(_drop_record(rank, seat.since)):
            return Liveness.ENDED
        if is_present:
            return Liveness.RESPONDS
        liveness = self._ranks.tested_liveness(rank, status)
        # A member that responds keeps its vote: its heartbeat may be the first one after a split of the network.
        has_left = liveness is Liveness.RESPONDS and not self._is_seated(rank, status)
        return Liveness.FROZEN if has_left else liveness

    def _is_seated(self, rank: int, status: Status | None) -> bool:
        """Return whether the process with a status is a member that runs."""
        ranks, seat = self._ranks, self.members.get(rank)
        if status is not None and self._board.has(self._seated_record(rank, status.generation)):
            return ranks.responds(rank, status)
        if seat is None:
            return False
        if seat.generation is None:  # an initial rank that dies before the training begins again, and is waited for
            has_trained = status is not None and (
                status.earlier > START or (status.position > START and not ranks.is_running(rank, status))
            )
            return not has_trained and ranks.is_awaited(rank, status, math.inf)
        return status is not None and status.generation == seat.generation and ranks.responds(rank, status)

    def _sees_return(self) -> bool:
        """Return whether a missing rank is being restarted, so that the next all-reduce should wait for it."""
        ranks = self._ranks
        return any(
            ranks.is_returning(rank, ranks.status(rank)) for rank in range(ranks.size) if rank not in self.members
        )

    def _is_decided(self) -> bool:
        """Return whether another member has committed the sums that this one has, or the others go on without it."""
        return self._is_dropped(self._ranks.rank) or self._committed_elsewhere() is not None

    def _committed_elsewhere(self) -> dict[int, bytes] | None:
        """Return the messages of the commit of this member's pending sums, if another member has published it."""
        own = self._commits.standing
        record = None if own.pending is None else self._board.get(f"committed-{_short(own.pending)}")
        if record is None:
            return None
        other, messages = pickle.loads(record)
        return messages if reconcile([own, other])[1][0] is CatchUpAction.COMMIT else None

    def _seated_record(self, rank: int, generation: int) -> str:
        return f"seated-{rank}.{generation}-{_short(self.standing.committed)}"

    def _is_dropped(self, rank: int) -> bool:
        seat = self.members.get(rank)
        return seat is not None and self._board.has(_drop_record(rank, seat.since))

    def _restore_inputs(self) -> bool:
        """Return whether all pending operations have their inputs again."""
        self._sums = None  # those that NCCL has formed are overwritten now
        self._commits.discard()
        return all([work.restore() for work in self._pending])  # noqa: C419

    def _enter(self, team: Team) -> None:
        now, seats = self.standing.sums, {}
        for rank, entry in team.entries.items():
            seat = self.members.get(rank)
            is_new = seat is None or self._board.has(self._seated_record(rank, entry.generation))
            seats[rank] = GroupMember(entry.generation, now if seat is None or is_new else seat.since)
        lost = [rank for rank, seat in self.members.items() if not _stays(seat, seats.get(rank))]
        if not self._restore_inputs():
            self._listener.on_gradient_lost(lost)
        if self.awaits_restart:  # a rank that has taken its seat too late has to catch up again
            for rank in set(range(self._ranks.size)) - seats.keys():
                self._board.put(_drop_record(rank, now))
        for rank in lost:
            if rank not in seats:
                self._board.put(_drop_record(rank, self.members[rank].since))
            self._listener.on_member_lost(rank)
        if any(rank not in seats for rank in range(self._ranks.size)):
            self._listener.on_incomplete_group()
        self._earlier_members.append(self.members)
        self.members, self._team, self.awaits_restart = seats, team, False
        self._commits.enter_group(team.name)

    def _leave_team(self) -> None:
        self._publish_commit()
        if self._team is not None:
            self._team.give_up()
            self._team = None

    def _publish_commit(self) -> None:
        if self._is_unpublished:
            self._is_unpublished = False
            standing = self.standing
            self._board.put(f"committed-{_short(standing.committed)}", pickle.dumps((standing, self._messages)))

    def serve(self) -> None:
        """Tell the others of the last commit if it has failed for one of them."""
        if self._team is not None and self._team.has_failed():
            self._publish_commit()

    def admit(self, rank: int, generation: int) -> None:
        """Add a member. All members call this between the same two commits."""
        self.members[rank] = GroupMember(generation, self.standing.sums)
        self._leave_team()

    def enter(self, members: dict[int, GroupMember], standing: CommitState) -> None:
        """Join the group with the members and the last commit that a peer has sent."""
        ranks = self._ranks
        self._commits.received(standing)
        self._earlier_members = []
        self.members = members | {ranks.rank: GroupMember(ranks.own.generation, standing.sums)}
        self._board.put(self._seated_record(ranks.rank, ranks.own.generation))

    def expect_departure(self) -> None:
        """Begin the next operation only after a roll call. All members that stay call this between the same commits."""
        self._leave_team()

    def leave(self) -> None:
        """Stop being a member. The others do not wait for this process."""
        if self.members:
            self._board.put(_drop_record(self._ranks.rank, self.members[self._ranks.rank].since))
        self.members = {}
        self._leave_team()

    def close(self) -> None:
        """End the connections. The others may not have completed their last commit."""
        self._publish_commit()
        if self._roll_calls is not None:
            self._roll_calls.close()


def _stays(before: GroupMember, after: GroupMember | None) -> bool:
    return after is not None and before.generation in (None, after.generation)


def _drop_record(rank: int, since: int) -> str:
    return f"dropped-{rank}-{since}"


def _short(commit: str) -> str:
    """Return a name for the records of a commit, whose own name has a slash."""
    return hashlib.blake2b(commit.encode(), digest_size=8).hexdigest()


def sum_of(tensor: Tensor, reduction: Any = dist.ReduceOp.SUM) -> CollectiveCall:
    """Return the call of an all-reduce."""
    options = dist.AllreduceOptions()
    options.reduceOp = reduction
    return CollectiveCall("all_reduce", "allreduce", ([tensor],), options, [tensor], [tensor])


def broadcast_of(tensors: Sequence[Tensor]) -> CollectiveCall:
    """Return the call of a broadcast from the lowest member."""
    return CollectiveCall("broadcast", "broadcast", (list(tensors),), dist.BroadcastOptions(), tensors, tensors)
