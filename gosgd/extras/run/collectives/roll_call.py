"""Membership agreement (`RollCalls`): finds the live ranks for an operation and builds their process group (`Team`).

Each rank writes an entry to the board. Once no other rank is worth waiting for, the lowest rank that is present writes
the member list. The members reuse their process group as long as this list stays the same. If the operation fails, the
next attempt starts with a new agreement.
"""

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
"""How long to keep waiting for an operation after a rank fails, since the rank may already have sent its data."""
_MAX_ATTEMPTS = 3
"""The job ends after an operation has failed this many times among the same live processes."""
_KEPT_RECORDS = 64
"""How many of its newest agreement records a rank keeps on the board, since slower ranks may still need them."""


class LostRankError(RuntimeError):
    """An operation cannot produce a correct result, and retrying would not help."""


class RollCallEntry(NamedTuple):
    """What a rank tells the others in a membership agreement.

    Attributes:
        generation: the rank's restart count.
        about: operation-specific data.
        team: the name of the rank's current `Team`, and the number of operations that it has started there.
    """

    generation: int
    host: str
    about: Any = None
    team: tuple[str, int] | None = None


class Team:
    """The live ranks found by a membership agreement, and their gloo or NCCL process group.

    Attributes:
        name: a unique name for this team, which is the same on all members.
        ranks: the members' global ranks, in the order of the process group.
        entries: the members' entries in the latest agreement.
        operations: the number of operations that this process has started on this team.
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
        """Create the process group. Use NCCL if `device` is a GPU and no two members share one, otherwise gloo."""
        is_local = len({entry.host for entry in self.entries.values()}) == 1
        self.group.connect("127.0.0.1" if is_local else self._ranks.address, device, pg_options)
        if self.group.size == 1:
            return
        kinds = dist.ProcessGroup.BackendType
        self._process_group = torch_group = dist.ProcessGroup(HashStore(), self.group.rank, self.group.size)
        torch_group._set_default_backend(kinds.GLOO)
        torch_group._register_backend(CPU, kinds.GLOO, self.group.gloo)
        if self.group.nccl is not None:
            torch_group._register_backend(device, kinds.NCCL, self.group.nccl.backend)

    @property
    def process_group(self) -> dist.ProcessGroup:
        """The members' torch `ProcessGroup`. Raises a `GroupBrokenError` if it is closed or aborted."""
        # In torch 2.16, launching an operation during an abort would read the NCCL communicator while it is freed.
        if self._process_group is None or (self.group.nccl is not None and self.group.nccl.is_aborted):
            raise GroupBrokenError("the group is closed")
        return self._process_group

    def device_for(self, device: torch.device) -> torch.device:
        """Return the device on which this group communicates tensors from `device`: the CPU, unless it uses NCCL."""
        return CPU if self.group.nccl is None else device

    def has(self, rank: int, status: Status | None) -> bool:
        """Return whether the process described by `status` is a member that has not failed or become unresponsive."""
        if status is None or rank not in self.entries or status.generation != self.entries[rank].generation:
            return False
        return status.ended or self._ranks.responds(rank, status)  # a finished rank's data may still be in transit

    def count_operation(self) -> None:
        """Count one of the script's operations in this rank's status. The next `announce` publishes the count."""
        self.operations += 1
        self._ranks.own.operations[self.name] = self.operations

    def _has_ended_epoch_early(self, status: Status | None) -> bool:
        """Return whether a member has reached the end of the epoch without starting this rank's latest operation."""
        own = self._ranks.own
        if status is None or own.position.step == END or status.position != own.position._replace(step=END):
            return False
        return status.operations.get(self.name, 0) < own.operations.get(self.name, 0)

    def has_failed(self) -> bool:
        """Return whether any member has marked the group as broken."""
        return self._ranks.board.has(f"{self.name}-broken")

    @property
    def failure(self) -> str:
        """The reason given by the first member that marked the group as broken. Later errors are consequences."""
        return (self._ranks.board.get(f"{self.name}-broken") or b"").decode()

    def give_up(self, reason: str = "a rank has left the group") -> None:
        """Mark the group as broken on the board, so that all members abort their operations, and close it."""
        if not self.is_closed:
            self._ranks.board.put(f"{self.name}-broken", reason.encode())
        self.close()

    def close(self) -> None:
        self.is_closed = True
        self._process_group = None
        self.group.close()
        self._ranks.own.operations.pop(self.name, None)

    # ---- callbacks for `QuorumGroup` while it waits

    def check(self) -> None:
        """Raise a `GroupBrokenError` if a member will not take part in the current operation."""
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
        """Publish this process's connection addresses, and return those that the other members have published."""
        board, rank = self._ranks.board, self._ranks.rank
        if own != self._published:
            self._published = own
            board.replace(f"{self.name}-addresses-{rank}", pickle.dumps(own))
        records = (board.get(f"{self.name}-addresses-{other}") for other in self.ranks if other != rank)
        return {key: value for record in records if record for key, value in pickle.loads(record).items()}


class Invitation(NamedTuple):
    """The parameters of the membership agreement for one operation.

    Attributes:
        name: identifies the operation, and is the same in all processes.
        subject: describes the operation in error messages.
        candidates: returns the ranks that may take part, in group order.
        is_awaited: returns whether to keep waiting for a rank that has not written its entry.
        is_done: returns whether other ranks have already completed the operation.
        pg_options: the script's `pg_options`, used if a new process group is created.
        has_quorum: returns whether the ranks that are present may continue without the others.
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
    """Runs the membership agreements for one sequence of operations.

    `timeout_s` applies to operations on the resulting process groups, not to the agreement.
    """

    def __init__(self, ranks: Ranks, timeout_s: float) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._timeout_s = timeout_s
        self._written: deque[str] = deque()
        self.teams: dict[str, Team] = {}  # the most recent team for each device type

    def attempts(self, invitation: Invitation) -> Iterator[Team]:
        """Yield a `Team` for each attempt at an operation, and stop once other ranks have completed the operation.

        Advancing the iterator marks the previous attempt as failed. Raise a `LostRankError` if the same processes
        repeatedly fail to connect or to run the operation.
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
            if failures[processes] == _MAX_ATTEMPTS and not invitation.is_done():
                raise LostRankError(f"{invitation.subject} has failed: {team.failure}")

    def _agree(self, name: str, invitation: Invitation) -> dict[int, RollCallEntry] | None:
        """Return the entries of an attempt's members, or None if the operation has already been completed."""
        ranks, board = self._ranks, self._board
        if invitation.is_done():
            return None
        team = self.teams.get(invitation.device.type)
        kept = None if team is None or team.is_closed else (team.name, team.operations)
        own = RollCallEntry(ranks.own.generation, ranks.own.host, invitation.about, kept)
        self._put(f"{name}-{ranks.rank}.{own.generation}", pickle.dumps(own))
        ranks.wait(lambda: board.has(name) or invitation.is_done() or self._try_write_members(name, invitation))
        if (record := board.get(name)) is None:
            return None
        # Every rank forwards the member list to the other hosts. A member that received the result before the list
        # would skip the operation and block the others.
        board.on_change(name, RecordChange.PUT)
        entries: dict[int, RollCallEntry] = pickle.loads(record)
        return entries

    def _try_write_members(self, name: str, invitation: Invitation) -> bool:
        """Write the member list and return True, unless a rank is still awaited or a lower rank will write it."""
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
        """Wait for the outcome of an attempt that this process is not a member of."""
        ranks = self._ranks

        def is_alive(rank: int) -> bool:
            status = ranks.status(rank)
            return status is not None and status.generation == entries[rank].generation and ranks.responds(rank, status)

        ranks.wait(lambda: invitation.is_done() or self._board.has(f"{name}-failed") or not any(map(is_alive, entries)))

    def _team_of(self, name: str, entries: dict[int, RollCallEntry], invitation: Invitation) -> Team:
        """Return a `Team` for the members, reusing the current one if possible. It is closed if connecting failed."""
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
        for team in self.teams.values():
            team.close()
