"""Finds the ranks that take part in an operation, and gives them a real process group.

Each rank writes an entry to the board. When nobody else is awaited, the lowest one writes the list of members. They
keep their group for as long as that list stays the same. If the operation fails, the next attempt begins anew.
"""

from __future__ import annotations

import itertools
import math
import pickle
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import HashStore

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.ranks.board import RecordChange
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import END, Status
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, QuorumGroup

_GRACE_S = 1.0
"""The wait for an operation after a rank's death, because that rank may have sent its part before."""
_ATTEMPTS = 3
"""The number of failures among the same living processes after which an operation ends the job."""
_KEPT_RECORDS = 64
"""A rank removes its old records. The newest ones stay, because a slower rank may not have read them."""


class LostRankError(RuntimeError):
    """An operation has no right result, and will not get one."""


class RollCallEntry(NamedTuple):
    """What a rank tells the others in a roll call.

    Attributes:
        about: depends on the operation.
        team: the name of the team that it has, and how many operations it has begun there.
    """

    generation: int
    host: str
    about: Any = None
    team: tuple[str, int] | None = None


class Team:
    """The ranks that a roll call has found, and their gloo or NCCL group.

    Args:
        name: is the same in all of them, and differs from that of every other team.

    Attributes:
        ranks: of the members, in the order of the real group.
        entries: from the last roll call.
        operations: that this process has begun.
    """

    def __init__(self, ranks: Ranks, name: str, entries: Mapping[int, RollCallEntry], timeout_s: float) -> None:
        self._ranks = ranks
        self.name = name
        self.entries = entries
        self.ranks = list(entries)
        self.operations = 0
        self.is_closed = False
        self.group = QuorumGroup(self.ranks.index(ranks.rank), len(entries), self, timeout_s, ranks.while_waiting)
        self._lost_at = math.inf
        self._published: Mapping[str, bytes] = {}
        self._process_group: dist.ProcessGroup | None = None

    def connect(self, device: torch.device, pg_options: Any = None) -> None:
        """Build the group: with NCCL if `device` is a GPU and each member has its own, otherwise with gloo."""
        is_local = len({entry.host for entry in self.entries.values()}) == 1
        self.group.connect("127.0.0.1" if is_local else self._ranks.address, device, pg_options)
        if self.group.size == 1:
            return
        kinds = dist.ProcessGroup.BackendType
        self._process_group = whole = dist.ProcessGroup(HashStore(), self.group.rank, self.group.size)
        whole._set_default_backend(kinds.GLOO)
        whole._register_backend(CPU, kinds.GLOO, self.group.gloo)
        if self.group.nccl is not None:
            whole._register_backend(device, kinds.NCCL, self.group.nccl.backend)

    @property
    def process_group(self) -> dist.ProcessGroup:
        """The group with all operations of torch.distributed."""
        # In torch 2.16, a launch during an abort reads the NCCL communicator while it is being freed.
        if self._process_group is None or (self.group.nccl is not None and self.group.nccl.is_aborted):
            raise GroupBrokenError("the group is closed")
        return self._process_group

    def device_for(self, device: torch.device) -> torch.device:
        """Return where the tensors of a device have to be for an operation."""
        return CPU if self.group.nccl is None else device

    def has(self, rank: int, status: Status | None) -> bool:
        """Return whether the process with a status is a member, and has neither died nor stopped."""
        if status is None or rank not in self.entries or status.generation != self.entries[rank].generation:
            return False
        return status.ended or self._ranks.responds(rank, status)  # its last data may still be on the way

    def count_operation(self) -> None:
        """Count an operation of the script in this rank's status, which the next announcement publishes."""
        self.operations += 1
        self._ranks.own.operations[self.name] = self.operations

    def _has_ended_epoch_early(self, status: Status | None) -> bool:
        """Return whether a member waits at the end of the epoch, and has not begun this rank's last operation."""
        own = self._ranks.own
        if status is None or own.position.step == END or status.position != own.position._replace(step=END):
            return False
        return status.operations.get(self.name, 0) < own.operations.get(self.name, 0)

    def has_failed(self) -> bool:
        """Return whether a member has given up."""
        return self._ranks.board.has(f"{self.name}-broken")

    @property
    def failure(self) -> str:
        """The reason of the first member that has given up. The errors of the others follow from it."""
        return (self._ranks.board.get(f"{self.name}-broken") or b"").decode()

    def give_up(self, reason: str = "a rank has left the group") -> None:
        """Mark the team as broken on the board, so that all members abort their operations, and close it."""
        if not self.is_closed:
            self._ranks.board.put(f"{self.name}-broken", reason.encode())
        self.close()

    def close(self) -> None:
        """End the connections of this process."""
        self.is_closed = True
        self._process_group = None
        self.group.close()
        self._ranks.own.operations.pop(self.name, None)

    # ---- what the group asks while it waits

    def check(self) -> None:
        """Raise a `GroupBrokenError` if a member will not take part."""
        statuses = {rank: self._ranks.status(rank) for rank in self.ranks}
        if any(map(self._has_ended_epoch_early, statuses.values())):
            raise GroupBrokenError("a rank has had fewer batches")
        if self.has_failed() or not all(self.has(*member) for member in statuses.items()):
            self._lost_at = min(self._lost_at, time.monotonic())
            if time.monotonic() - self._lost_at > _GRACE_S:
                raise GroupBrokenError("a rank has left the group")
        else:
            self._lost_at = math.inf

    def swap_records(self, own: Mapping[str, bytes]) -> Mapping[str, bytes]:
        """Publish this process's addresses, and return those of the others."""
        board, rank = self._ranks.board, self._ranks.rank
        if own != self._published:
            self._published = own
            board.replace(f"{self.name}-addresses-{rank}", pickle.dumps(own))
        records = (board.get(f"{self.name}-addresses-{other}") for other in self.ranks if other != rank)
        return {key: value for record in records if record for key, value in pickle.loads(record).items()}


class Invitation(NamedTuple):
    """The parameters of a roll call for one operation.

    Attributes:
        name: is the same in all processes.
        subject: describes the operation in an error.
        candidates: returns the ranks that may take part, in the order of the group.
        is_awaited: returns whether to go on waiting for a rank without an entry.
        is_done: returns whether other ranks have completed the operation.
        pg_options: those of the script, for a new team.
        has_quorum: returns whether the ranks that have come may go on without the others.
    """

    name: str
    subject: str
    about: Any
    device: torch.device
    candidates: Callable[[], Iterable[int]]
    is_awaited: Callable[[int, Status | None], bool]
    is_done: Callable[[], bool]
    pg_options: Any = None
    has_quorum: Callable[[Collection[int]], bool] = lambda present: True


class RollCalls:
    """The roll calls for one sequence of operations.

    Args:
        timeout_s: longest wait for a real operation.

    Attributes:
        teams: the last one for each type of device.
    """

    def __init__(self, ranks: Ranks, timeout_s: float) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._timeout_s = timeout_s
        self._written: deque[str] = deque()
        self.teams: dict[str, Team] = {}

    def attempts(self, invitation: Invitation) -> Iterator[Team]:
        """Yield a team for each attempt, until the operation is done elsewhere. Ask for the next after a failure.

        Raises:
            LostRankError: the same processes keep failing, in their connection or in the operation.
        """
        ranks = self._ranks
        failures: Counter[tuple[tuple[int, int], ...]] = Counter()
        for attempt in itertools.count():
            name = f"{invitation.name}-{attempt}"
            entries = self._agree(name, invitation)
            if entries is None:
                return
            if ranks.rank not in entries or entries[ranks.rank].generation != ranks.own.generation:
                self._await_outcome(name, entries, invitation)
                continue
            team = self._team_of(name, entries, invitation)
            if not team.is_closed:
                yield team
            team.give_up()
            self._put(f"{name}-failed")
            processes = tuple((rank, entry.generation) for rank, entry in entries.items())
            failures[processes] += 1
            if failures[processes] == _ATTEMPTS and not invitation.is_done():
                raise LostRankError(f"{invitation.subject} has failed: {team.failure}")

    def _agree(self, name: str, invitation: Invitation) -> dict[int, RollCallEntry] | None:
        """Return the members of an attempt, or None if the operation is done."""
        ranks, board = self._ranks, self._board
        if invitation.is_done():
            return None
        team = self.teams.get(invitation.device.type)
        kept = None if team is None or team.is_closed else (team.name, team.operations)
        own = RollCallEntry(ranks.own.generation, ranks.own.host, invitation.about, kept)
        self._put(f"{name}-{ranks.rank}.{own.generation}", pickle.dumps(own))
        ranks.wait(lambda: board.has(name) or invitation.is_done() or self._decide(name, invitation))
        if (record := board.get(name)) is None:
            return None
        # Every rank sends the list. A member that saw a result first would skip the operation, and block the others.
        board.on_change(name, RecordChange.PUT)
        entries: dict[int, RollCallEntry] = pickle.loads(record)
        return entries

    def _decide(self, name: str, invitation: Invitation) -> bool:
        """Write the list of members, if it is complete and no lower rank will do so."""
        ranks, entries = self._ranks, {}
        for rank in invitation.candidates():
            status = ranks.status(rank)
            record = status and self._board.get(f"{name}-{rank}.{status.generation}")
            if record and ranks.responds(rank, status):
                entries[rank] = pickle.loads(record)
            elif invitation.is_awaited(rank, status):
                return False
        if not invitation.has_quorum(entries) or min(entries) != ranks.rank or invitation.is_done():
            return False
        self._put(name, pickle.dumps(entries))
        return True

    def _await_outcome(self, name: str, entries: Mapping[int, RollCallEntry], invitation: Invitation) -> None:
        """Wait while other processes make an attempt."""
        ranks = self._ranks

        def is_at_work(rank: int) -> bool:
            status = ranks.status(rank)
            return status is not None and status.generation == entries[rank].generation and ranks.responds(rank, status)

        ranks.wait(
            lambda: invitation.is_done() or self._board.has(f"{name}-failed") or not any(map(is_at_work, entries))
        )

    def _team_of(self, name: str, entries: dict[int, RollCallEntry], invitation: Invitation) -> Team:
        """Return the team of some members. It is closed if they could not connect."""
        team = self.teams.get(invitation.device.type)
        if team is not None:
            is_same = all(entry.team == (team.name, team.operations) for entry in entries.values())
            if is_same and team.ranks == list(entries):
                team.entries = entries
                return team
            team.close()
        team = self.teams[invitation.device.type] = Team(self._ranks, name, entries, self._timeout_s)
        try:
            team.connect(invitation.device, invitation.pg_options)
        except GroupBrokenError as error:
            team.give_up(f"rank {self._ranks.rank} cannot connect: {error}")
        return team

    def _put(self, name: str, data: bytes = b"") -> None:
        if self._board.put(name, data):
            self._written.append(name)
        if len(self._written) > _KEPT_RECORDS:
            self._board.remove(self._written.popleft())

    def close(self) -> None:
        """End all connections."""
        for team in self.teams.values():
            team.close()
