"""The group in which DDP sums its gradients. Every member gets every sum exactly once, whoever dies meanwhile.

The operations of a backward pass run in the background. Then the members *commit* them by the rule of
gossip/synchronous/commits.py: each sends all others a report, and one that has all reports knows that all have the
results. After a failure a member either learns that another one has committed, or all repeat the operations together.

gloo works on copies, because its threads may write to a tensor long after a failure. NCCL works in place, so that a
GPU needs no further memory, and its inputs are restored before they are used again.
"""

from __future__ import annotations

import math
import pickle
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from gosgd.gossip.synchronous.group import GroupBrokenError, text_of
from gosgd.trainers.user_scripts.collectives.call import CPU, Call, Restore
from gosgd.trainers.user_scripts.collectives.operations import ScriptWork
from gosgd.trainers.user_scripts.collectives.roll_call import Invitation, LostRankError, RollCalls, Team
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import START, Status

_CONNECTED = "founders-connected"


class GradientLostError(RuntimeError):
    """A failed all-reduce has overwritten the only copy of this member's gradient."""


class Seat(NamedTuple):
    """A member.

    Attributes:
        generation: of its process; None until the founders have met.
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
        self, group: StepGroup, call: Call, is_deferred: bool, prepare_restore: Callable[[], Restore | None]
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

    def restore(self) -> bool:
        """Undo `start_in_place` after its group is closed. Return False if the inputs are lost; they are zero then."""
        if not self._is_overwritten:
            return True
        self._is_overwritten = False
        torch.accelerator.synchronize(self.call.device)  # an aborted kernel may still be running
        if self._restore is None:
            torch._foreach_zero_(list(self.call.inputs))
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

    record: str
    ranks: list[int]
    values: list[list[Tensor]]


class StepGroup:
    """The members of a training, as one of them knows them.

    Args:
        report: returns what this member tells the others with each commit. Its length is the same in all of them.
        on_loss: is called with each rank that is no longer a member.
        on_lost_gradient: is called with those ranks, before a sum is repeated with zeros for this member's gradient.

    Attributes:
        members: by rank. It is empty in a process that is not one of them, whose operations have no effect.
        device, timeout_s, options: those of the script's models and of its process group.
        commits: their number so far.
        reports: of the last commit, by rank.
        is_waiting: whether this process is inside `finish`.
    """

    def __init__(
        self,
        ranks: Ranks,
        report: Callable[[], bytes],
        on_loss: Callable[[int], None],
        on_lost_gradient: Callable[[list[int]], None],
    ) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._report = report
        self._on_loss = on_loss
        self._on_lost_gradient = on_lost_gradient
        self.device = CPU
        self.timeout_s = math.inf
        self.options: Any = None
        self._roll_calls: RollCalls | None = None
        self._team: Team | None = None
        self._pending: list[StepWork] = []
        self._sums: _Sums | None = None
        self._last_record = ""
        self._began_at = 0.0
        self._spare: list[Tensor] = []
        self.members: dict[int, Seat] = {}
        self.commits = 0
        self.reports: dict[int, bytes] = {}
        self.is_waiting = False

    # ---- operations

    def begin(
        self, call: Call, is_deferred: bool = False, prepare_restore: Callable[[], Restore | None] | None = None
    ) -> StepWork:
        """Begin a sum, or a broadcast from the lowest member; see `StepWork`. By default its inputs get a backup."""
        work = StepWork(self, call, is_deferred, prepare_restore or (lambda: call.back_up(call.device)))
        if not self.members:
            work.complete()
            return work
        self._pending.append(work)
        if self._team is not None:
            self._start(work, self._team)
        return work

    def gather(self, value: Any) -> list[Any]:
        """Return a small value of each member."""
        own = pickle.dumps(value)
        rows = torch.zeros(max(self.members, default=self._ranks.rank) + 1, 1024, dtype=torch.uint8, device=CPU)
        rows[self._ranks.rank, : len(own)] = torch.frombuffer(bytearray(own), dtype=torch.uint8)
        self.begin(sum_of(rows, dist.ReduceOp.MAX)).wait()
        return [pickle.loads(row.numpy().tobytes()) for row in rows if row.any()]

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
            team.give_up(text_of(error))

    def finish(self) -> None:
        """Complete all operations that have begun. If the others have left this process behind, `members` is empty.

        Raises:
            LostRankError: the operations fail although all members live, or one of them does not come in time.
        """
        if not self._pending:
            return
        self.is_waiting = True
        try:
            with self._ranks.waiting():
                if self._team is None or not self._try_to_commit(self._team):
                    self._finish_in_new_team()
        finally:
            self.is_waiting = False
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
            self._sums = _Sums(f"committed-{team.name}-{self.commits}", team.ranks, values)
            reports = team.group.gather_bytes(self._report())
        except GroupBrokenError as error:
            team.give_up(str(error))
            self._leave_team()
            return False
        self._commit(dict(zip(team.ranks, reports, strict=True)))
        return True

    def _commit(self, reports: dict[int, bytes]) -> None:
        assert self._sums is not None
        record, present, values = self._sums
        for work, results in zip(self._pending, values, strict=True):
            work.call.scale(results, self._ranks.size / len(present))
            work.call.deliver(results)
        if len(present) > 1:  # the first touch of new host memory takes several times as long as a copy
            self._spare = [one for results in values for one in results if one.is_cpu and not one.is_sparse]
        self.commits += 1
        self.reports, self._last_record = reports, record

    # ---- changes of the members

    def connect_founders(self) -> None:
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
        name, subject = f"steps-{self.commits}", "the all-reduce of the gradients"
        candidates = lambda: [rank for rank in sorted(self.members) if not self._is_dropped(rank)]  # noqa: E731
        invitation = Invitation(
            name, subject, None, self.device, candidates, self._awaits, self._is_decided, self.options
        )
        for team in self._attempts(invitation):
            self._enter(team)
            for work in self._pending:
                self._start(work, team)
            if self._try_to_commit(team):
                return
        if self._is_dropped(self._ranks.rank):
            self._restore_inputs()
            self.members = {}
            return
        assert self._sums is not None
        self._commit(pickle.loads(self._board.get(self._sums.record) or b""))
        self._publish_commit()

    def _awaits(self, rank: int, status: Status | None) -> bool:
        ranks, generation = self._ranks, self.members[rank].generation
        if generation is None:  # a founder that dies before the training begins again, and is waited for
            has_trained = status is not None and (
                status.earlier > START or (status.position > START and not ranks.is_running(rank, status))
            )
            will_come = not has_trained and ranks.is_awaited(rank, status, math.inf)
        else:
            will_come = status is not None and status.generation == generation and ranks.responds(rank, status)
        if will_come and time.monotonic() - self._began_at > self.timeout_s:
            raise LostRankError(f"the all-reduce of the gradients has waited for rank {rank} until its timeout")
        return will_come

    def _is_decided(self) -> bool:
        """Return whether another member has committed the sums that this one has, or the others go on without it."""
        return self._is_dropped(self._ranks.rank) or (self._sums is not None and self._board.has(self._sums.record))

    def _drop_record(self, rank: int) -> str:
        return f"dropped-{rank}-{self.members[rank].since}"

    def _is_dropped(self, rank: int) -> bool:
        return self._board.has(self._drop_record(rank))

    def _restore_inputs(self) -> bool:
        """Return whether all pending operations have their inputs again."""
        self._sums = None  # those that NCCL has formed are overwritten now
        return all([work.restore() for work in self._pending])  # noqa: C419

    def _enter(self, team: Team) -> None:
        lost = sorted(self.members.keys() - set(team.ranks))
        if not self._restore_inputs():
            self._on_lost_gradient(lost)
        for rank in lost:
            self._board.put(self._drop_record(rank))
            self._on_loss(rank)
        self.members = {rank: Seat(entry.generation, self.members[rank].since) for rank, entry in team.entries.items()}
        self._team = team

    def _leave_team(self) -> None:
        self._publish_commit()
        if self._team is not None:
            self._team.give_up()
            self._team = None

    def _publish_commit(self) -> None:
        if self._last_record:
            self._board.put(self._last_record, pickle.dumps(self.reports))
            self._last_record = ""

    def serve(self) -> None:
        """Tell the others of the last commit if it has failed for one of them."""
        if self._team is not None and self._team.has_failed():
            self._publish_commit()

    def admit(self, rank: int, generation: int) -> None:
        """Add a member. All members call this between the same two commits."""
        self.members[rank] = Seat(generation, self.commits)
        self._leave_team()

    def expect_departure(self) -> None:
        """Begin the next operation only after a roll call. All members that stay call this between the same commits."""
        self._leave_team()

    def leave(self) -> None:
        """Stop being a member. The others do not wait for this process."""
        if self.members:
            self._board.put(self._drop_record(self._ranks.rank))
        self.members = {}
        self._leave_team()

    def close(self) -> None:
        """End the connections. The others may not have completed their last commit."""
        self._publish_commit()
        if self._roll_calls is not None:
            self._roll_calls.close()


def sum_of(tensor: Tensor, reduction: Any = dist.ReduceOp.SUM) -> Call:
    """Return the call of an all-reduce."""
    options = dist.AllreduceOptions()
    options.reduceOp = reduction
    return Call("all_reduce", "allreduce", ([tensor],), options, [tensor], [tensor])


def broadcast_of(tensors: Sequence[Tensor]) -> Call:
    """Return the call of a broadcast from the lowest member."""
    return Call("broadcast", "broadcast", (list(tensors),), dist.BroadcastOptions(), tensors, tensors)
