"""Point-to-point `send` and `recv` between two ranks of a script.

They always use gloo, which does not require sends and receives to be posted in matching order. NCCL also supports
neither tags nor a `recv` from any source.
"""

import threading
import time
from dataclasses import replace
from datetime import timedelta

import torch.distributed as dist
from torch import Tensor

from gosgd.extras.run.collectives.call import CPU, CollectiveCall
from gosgd.extras.run.collectives.kept_results import KeptResult
from gosgd.extras.run.collectives.operations import (
    GroupState,
    ScriptWork,
    Situation,
    check_patience,
)
from gosgd.extras.run.collectives.roll_call import LostRankError, RollCallEntry, Team
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError


class PointToPoint(ScriptWork):
    """A `send` or `recv` of the script. The constructor starts the transfer.

    It uses the process group of the last collective if that contains both processes. After one of them is restarted,
    the two create a group of their own. A message that may have been partly delivered is not sent again. If the
    transfer cannot be completed, the constructor or `wait` raises a `LostRankError`.
    """

    def __init__(self, group: GroupState, call: CollectiveCall, situation: Situation) -> None:
        super().__init__(call)
        self._group, self._ranks = group, group.ranks
        self._is_in_step = situation.is_in_step
        self._peer = None if call.method == "recv_anysource" else group.members[call.arguments[1]]
        self._began_at = time.monotonic()
        self._running: tuple[Team, _BackgroundWait, list[Tensor]] | None = None
        own, kind = self._ranks.own, f"{call.name}-{self._peer}"
        name = f"message-{group.name}-{own.position}-{self._ranks.visible_rank}-{kind}-{group.counts[kind]}"
        group.counts[kind] += 1
        self._result = KeptResult(name, own.position, None, None)
        self._waiting = self._ranks.waits.begin_p2p(call.name, self._ranks.rank, self._peer, own.position)
        if not self._replay():
            group.results.write(self._result._replace(name=f"{name}-begun"), self._is_in_step)
            self._start()

    def _replay(self) -> bool:
        """In a replay, deliver the cached result of this call. Return True if no real transfer is needed."""
        ranks, call = self._ranks, self.call
        if not (ranks.own.generation or ranks.is_extra_worker):
            return False
        source, values = self._group.results.read(self._result.name) or (self._peer, None)
        has_no_effect = ranks.replays or ranks.is_extra_worker
        if values is None and has_no_effect and (self._is_in_step or call.name == "send"):
            values = list(call.alone(1))
        if values is not None:
            self._peer = source
            call.deliver(values)
        elif has_no_effect or ranks.board.has(f"{self._result.name}-begun"):
            raise LostRankError(
                f"rank {ranks.rank} cannot repeat an earlier torch.distributed.{call.name} after its restart, because"
                " the result of the original call is not available"
            )
        return values is not None

    def _start(self) -> None:
        while self._running is None:
            team, call = self._find_team(), self.call
            if self._peer is not None:
                call = replace(call, arguments=(call.arguments[0], team.ranks.index(self._peer)))
            try:
                work, values = call.start(team.process_group, CPU, [])
                self._running = team, _BackgroundWait(work), values
            except (GroupBrokenError, RuntimeError) as error:
                self._check_failure(team, error)

    def _find_team(self) -> Team:
        group, ranks, peer = self._group, self._ranks, self._peer
        last_team = group.roll_calls.teams.get(CPU.type)
        if peer is None:
            if last_team is None or last_team.is_closed or last_team.ranks != group.members:
                raise LostRankError("torch.distributed.recv with src=None cannot continue after a rank has failed")
            return last_team
        ranks.wait(self._peer_responds)
        status = ranks.status(peer)
        assert status is not None
        for team in (group.roll_calls.teams.get(f"with {peer}"), last_team):
            if team is not None and not team.is_closed and team.has(peer, status):
                return team
        both = sorted([(peer, status), (ranks.rank, ranks.own)], key=lambda one: one[0])
        entries = {rank: RollCallEntry(one.generation, one.host) for rank, one in both}
        name = f"pair-{group.name}-" + "-".join(f"{rank}.{one.generation}" for rank, one in both)
        team = group.roll_calls.teams[f"with {peer}"] = Team(ranks, name, entries, group.timeout_s)
        ranks.board.put(f"{name}-{ranks.rank}")

        def has_arrived() -> bool:
            return (self._peer_responds() and ranks.board.has(f"{name}-{peer}")) or self._peer_has_failed(team)

        ranks.wait(has_arrived)
        try:
            team.connect(CPU)
        except GroupBrokenError:
            team.close()
        return team

    def _peer_responds(self) -> bool:
        assert self._peer is not None
        status = self._ranks.status(self._peer)
        left_s = self._group.timeout_s - (time.monotonic() - self._began_at)
        check_patience(self._ranks, self.call.name, self._peer, status, left_s)
        return self._ranks.responds(self._peer, status)

    def _peer_has_failed(self, team: Team) -> bool:
        """Return whether the peer process that joined `team` has failed or has been replaced by a restart."""
        assert self._peer is not None
        status = self._ranks.status(self._peer)
        assert status is not None
        is_dead = not status.ended and not self._ranks.is_running(self._peer, status)
        return is_dead or status.generation != team.entries[self._peer].generation

    def _check_failure(self, team: Team, error: Exception) -> None:
        """Raise a `LostRankError` unless the peer has failed. A failed peer repeats the call after its restart."""
        deadline = time.monotonic() + 1  # an exiting process closes its sockets before it releases its lock
        if self._peer is not None:
            self._ranks.wait(lambda: self._peer_has_failed(team) or time.monotonic() > deadline)
        if self._peer is None or not self._peer_has_failed(team):
            raise LostRankError(f"torch.distributed.{self.call.name} has failed: {error}") from None

    def wait(self, timeout: timedelta | None = None) -> bool:
        while self._running is not None:
            team, work, values = self._running
            with self._waiting:
                while not work.ended.wait(0.02) and (self._peer is None or not self._peer_has_failed(team)):
                    self._ranks.while_waiting()
            self._running = None
            if not work.ended.is_set() or work.error is not None:
                self._check_failure(team, work.error or GroupBrokenError("the other rank has failed"))
                self._start()
                continue
            if self._peer is None:
                self._peer = team.ranks[work.real._source_rank()]
            self.call.deliver(values)
            result = self._result._replace(about=self._peer, values=values)
            self._group.results.write(result, self._is_in_step)
        return True

    def is_completed(self) -> bool:
        return self._running is None or (self._running[1].ended.is_set() and self.wait())

    def _source_rank(self) -> int:
        self.wait()
        return self._group.members.index(self._peer or 0)


class _BackgroundWait:
    """Waits for a gloo transfer in a thread, because gloo closes the connection if a wait times out."""

    def __init__(self, real: dist.Work) -> None:
        self.real = real
        self.error: RuntimeError | None = None
        self.ended = threading.Event()
        threading.Thread(target=self._wait, name="gosgd-message", daemon=True).start()

    def _wait(self) -> None:
        try:
            self.real.wait()
        except RuntimeError as error:
            self.error = error
        self.ended.set()
