"""The processes of a script: where each one is, and whether it is worth waiting for."""

from __future__ import annotations

import contextlib
import math
import os
import pickle
import threading
import time
from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path

from gosgd.extras.run.ranks.board import BOARD_FOLDER, Board
from gosgd.extras.run.ranks.board_link import BoardLink
from gosgd.extras.run.ranks.journal_names import journal_prefix
from gosgd.extras.run.ranks.running_ranks import RunningRanks
from gosgd.extras.run.ranks.signs_of_life import RankProcess, SignsOnBoard
from gosgd.extras.run.ranks.status import START, Position, Status
from gosgd.extras.run.ranks.worker_group import WorkerGroup
from gosgd.gossip.communication.membership.failure_detector import Address, FailureDetector, Liveness
from gosgd.gossip.communication.membership.liveness_locks import try_lock, unlock
from gosgd.gossip.communication.store.rendezvous import listening_address
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.waits import Wait, WaitTracker

RESTART_S = 30.0
"""Time for which the others wait, once, until a restarted process has caught up, with local steps."""
_STALLED_S = 120.0
"""By default, `balanced_sync` waits for a restart until its replay has not advanced for this time."""
STOPPED_S = 10.0
"""Time after which a process that is stopped, or whose host is silent, is no longer waited for."""
_BEAT_S = 1.0
_SEARCH_S = 0.2
_HAS_EXTRA_WORKERS = "has-guests"
_SHORTEST_PAUSE_S, _USUAL_PAUSE_S, _LONGEST_PAUSE_S = 5e-5, 2e-3, 0.02
_DELAY = 0.02
"""The fraction by which a long wait may be too long, so that it leaves the CPU to the rank that it waits for."""
_DRAIN_S = 1.0
_FLUSH_S = 600.0
"""Time for the last records to reach other hosts. They may contain the weights."""


class Presence(Enum):
    """Whether a rank will arrive where the others wait."""

    PRESENT = auto()
    RETURNING = auto()
    """It is dead and may be restarted, or is restarted and has not caught up."""
    ABSENT = auto()


class Ranks:
    """Publishes the status of this process, and reads the status and the liveness of the other ranks.

    Args:
        job: of this process's worker.
        spill: see `Board`.

    Attributes:
        rank: of this process. One that has joined later has a rank of `size` or more, and is called an extra worker.
        size: number of processes that the job began with.
        own: the status of this process, which the others see after `announce`.
        workers: number of workers that the job began with.
        address: at which other hosts reach this one.
        key: the secret of a job on several hosts.
        is_elastic: whether other hosts may join.
        visible_rank: the rank that the script sees. An extra worker sees the last one, as libraries check its range.
        while_waiting: is called often during every `wait`.
        waiting: returns a context for the time in which this process waits for a collective operation.
        before_missing_part: is called before the script gets a result that lacks the part of a rank.
        waits: counts these operations.
        behind_until: a position before which its steps have no effect, although no earlier process has made them.
        on_announcement: is called after every `announce`.
    """

    def __init__(self, job: Job, group: WorkerGroup | None = None, spill: Path | None = None) -> None:
        directory, hosts = job.directory, job.hosts
        self.group = group = group or WorkerGroup()
        self.rank = rank = job.rank * group.size + group.index
        self.size = size = job.workers * group.size
        self.workers = job.workers
        self.visible_rank = min(rank, size - group.size + group.index)
        self.is_extra_worker = rank >= size
        self.address = "127.0.0.1" if hosts is None else listening_address(hosts)
        self.key = b"" if hosts is None else hosts.key
        self.is_elastic = job.elastic
        self.board = Board(directory.path / BOARD_FOLDER, spill)
        self.waited_s = 0.0  # how long the script has waited for other ranks
        self.while_waiting: Callable[[], None] = lambda: None
        self.waiting: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.before_missing_part: Callable[[], None] = lambda: None
        self.waits = WaitTracker()
        self.behind_until = START
        self.on_announcement: Callable[[], None] = lambda: None
        self._directory = directory
        self._host = directory.host()
        self._capacity = directory.capacity * group.size
        self._known = set(range(size)) - {rank}
        self._searched_at = -math.inf
        self._since: dict[tuple[object, ...], float] = {}
        self._restart_s: float | None = 0.0
        self._progress: dict[int, tuple[tuple[int, Position], float]] = {}
        self._signs = SignsOnBoard(self.board, rank, self._host)
        self._detector = FailureDetector(self._signs, STOPPED_S)
        self._running = RunningRanks(directory)
        self._link = None
        if hosts is not None:
            self._link = BoardLink(self.board, hosts, rank, self._capacity, self._host)
            self._detector.start_heartbeat(_BEAT_S, self.address)
            if hosts.generation_count(job.rank):  # the rank has been on another host
                deadline = time.monotonic() + STOPPED_S
                self.wait(lambda: self.status(rank) is not None or time.monotonic() > deadline)
                self.board.fetch(journal_prefix(rank))
        if self.is_extra_worker:
            self.board.put(_HAS_EXTRA_WORKERS)
        self.own = self._first_status()
        try_lock(self._signs.lock_of(rank, self.own.generation))
        self.announce()

    def _first_status(self) -> Status:
        own = Status(0, os.getpid(), self._host, self._detector.address, in_step=not self.is_extra_worker)
        if (before := self.status(self.rank)) is not None:
            own.generation = before.generation + 1
            own.earlier = max(before.position, before.earlier)
            own.in_step = False
            own.used, own.used_in = before.used, before.used_in
        return own

    def close(self) -> None:
        """Publish that this process has ended, send its last records, and release its lock."""
        self.own.ended = True
        self.announce()
        self._detector.close()
        if self._link is not None:
            unfinished = {rank: status for rank, status in self.others().items() if status and not status.ended}
            self._link.close(_FLUSH_S, [rank for rank, one in unfinished.items() if not self.responds(rank, one)])
        unlock(self._signs.lock_of(self.rank, self.own.generation))

    # ---- this process

    def announce(self) -> None:
        """Write the status of this process to the board."""
        self.own.waits_in = self.waits.current_wait
        self.board.replace(f"rank-{self.rank}", pickle.dumps(self.own))
        self.on_announcement()

    def drain(self) -> None:
        """Wait briefly until this process's records have been sent, so that they survive the loss of its host."""
        if self._link is not None:
            self._link.drain(_DRAIN_S)

    def move_to(self, position: Position) -> None:
        """Tell the others that this process has reached a position."""
        self.own.position = position
        self.announce()

    def set_in_step(self, in_step: bool) -> None:
        """Tell the others whether to wait for this process."""
        if self.own.in_step != in_step:
            self.own.in_step = in_step
            self.announce()

    @property
    def replays(self) -> bool:
        """Whether this process is replaying: its position is one that its rank or the job has already passed."""
        return self.own.position < self.own.earlier or self.own.position < self.behind_until

    # ---- the others

    def status(self, rank: int) -> Status | None:
        """Return the status of a rank, or None if no process has started with it."""
        record = self.board.get(f"rank-{rank}")
        return None if record is None else pickle.loads(record)

    def others(self) -> dict[int, Status | None]:
        """Return the status of every other rank, including extra workers."""
        now = time.monotonic()
        if now - self._searched_at > _SEARCH_S and self.board.has(_HAS_EXTRA_WORKERS):
            self._searched_at = now
            extra_workers = (rank for rank in range(self.size, self._capacity) if self.board.has(f"rank-{rank}"))
            self._known |= set(extra_workers) - {self.rank}
        return {rank: self.status(rank) for rank in sorted(self._known)}

    @property
    def has_extra_workers(self) -> bool:
        """Whether `others` has found a process that has joined later."""
        return any(rank >= self.size for rank in self._known)

    def presence(self, rank: int, status: Status | None) -> Presence:
        """Return whether a rank is running with the others, is being restarted, or is not to be expected."""
        worker = rank // self.group.size
        if status is None:
            return Presence.ABSENT if self._directory.given_up(worker) else Presence.PRESENT
        if status.ended:
            return Presence.ABSENT
        liveness = self._liveness(rank, status)
        if liveness is Liveness.ENDED and status.host == self._host:
            return Presence.ABSENT if rank >= self.size or self._directory.given_up(worker) else Presence.RETURNING
        if liveness is not Liveness.RESPONDS:
            return Presence.ABSENT
        if status.in_step:
            return Presence.PRESENT
        return Presence.ABSENT if rank >= self.size else Presence.RETURNING

    def responds(self, rank: int, status: Status | None) -> bool:
        """Return whether the process with a status runs its script, whether or not it has caught up."""
        if status is None or status.ended:
            return False
        return rank == self.rank or self._liveness(rank, status) is Liveness.RESPONDS

    def may_return(self, rank: int, status: Status) -> bool:
        """Return whether the process with a status responds, or is only stopped."""
        is_stopped_here = status.host == self._host and not status.ended and self.is_running(rank, status)
        return is_stopped_here or self.responds(rank, status)

    def is_lost(self, rank: int, status: Status | None) -> bool:
        """Return whether a rank is gone permanently: its script has ended, or it is dead without a restart left."""
        if status is not None and (status.ended or self.is_running(rank, status)):
            return status.ended
        return self._directory.given_up(rank // self.group.size)

    def is_awaited_by(self, rank: int) -> bool:
        """Return whether a rank waits for this process, in an operation that this one has not begun."""
        wait = status.waits_in if (status := self.status(rank)) else None
        return wait is not None and self.rank in wait.needs and not wait.may_have_started(self.waits.begun)

    def ended_without(self, wait: Wait) -> int | None:
        """Return a rank whose script has run to its end without an operation that needs it."""
        statuses = {rank: self.status(rank) for rank in wait.needs}
        ended = {rank: one.all_begun for rank, one in statuses.items() if one and one.all_begun is not None}
        return next((rank for rank, begun in ended.items() if not wait.may_have_started(begun)), None)

    def is_running(self, rank: int, status: Status) -> bool:
        """Return False if the process with a status is proven to be dead. On other hosts only its silence shows it."""
        return not self._signs.has_ended(RankProcess.of(rank, status))

    def _liveness(self, rank: int, status: Status, port: Address | None = None) -> Liveness:
        process = RankProcess.of(rank, status)
        liveness = self._detector.liveness(process, port)
        is_silent = liveness in (Liveness.FROZEN, Liveness.UNREACHABLE)
        return Liveness.RESPONDS if is_silent and self._running.is_reported(process) else liveness

    def tested_liveness(self, rank: int, status: Status) -> Liveness:
        """Return the liveness of a process. If it is silent on another host, start a test connection to it."""
        if status.ended or self._directory.given_up(rank // self.group.size):
            return Liveness.ENDED
        return self._liveness(rank, status, status.port)

    def is_out_of_reach(self, rank: int) -> bool:
        """Return whether a test connection to a silent rank has ended without proving it dead or alive."""
        status = self.status(rank)
        return status is not None and self._detector.has_probed(RankProcess.of(rank, status))

    def is_awaited(self, rank: int, status: Status | None, restart_s: float) -> bool:
        """Return whether to go on waiting for a rank.

        Args:
            restart_s: longest wait for a rank that is returning. All waits after one death count together.
        """
        presence = self.presence(rank, status)
        if presence is not Presence.RETURNING or not restart_s:
            return presence is Presence.PRESENT
        assert status is not None
        return self._is_within(rank, status, restart_s)

    def set_wait_for_restart(self, seconds: float | None) -> None:
        """Set the limit of `is_returning`. With None, a rank is awaited for as long as its restart advances."""
        self._restart_s = seconds

    def is_returning(self, rank: int, status: Status | None) -> bool:
        """Return whether the steps of `balanced_sync` wait for a rank that is dead or has not caught up."""
        if status is None or status.ended or rank >= self.size or self._restart_s == 0:
            return False
        if self.responds(rank, status):
            is_expected = not status.in_exchange
        else:
            is_on_lost_host = self._restart_s is not None and status.host != self._host
            is_expected = is_on_lost_host or self.presence(rank, status) is Presence.RETURNING
        if self._restart_s is None:
            return is_expected and time.monotonic() - self.last_progress(rank, status) < _STALLED_S
        return is_expected and self._is_within(rank, status, self._restart_s)

    def last_progress(self, rank: int, status: Status) -> float:
        """Return the time at which this method has first seen the current process of a rank at its current position."""
        place = status.generation, status.position
        if rank not in self._progress or self._progress[rank][0] != place:
            self._progress[rank] = place, time.monotonic()
        return self._progress[rank][1]

    def _is_within(self, rank: int, status: Status, restart_s: float) -> bool:
        death = rank, status.earlier if self.responds(rank, status) else max(status.position, status.earlier)
        now = time.monotonic()
        return now - self._since.setdefault(death, now) < restart_s

    def wait(self, condition: Callable[[], bool], idle: Callable[[], None] = lambda: None) -> None:
        """Wait until a condition holds, and call `idle` meanwhile."""
        pause, began_at = _SHORTEST_PAUSE_S, time.monotonic()
        waited_before_s = self.waited_s  # `idle` may wait too
        while not condition():
            self.while_waiting()
            idle()
            time.sleep(pause)
            tolerated = max(_USUAL_PAUSE_S, _DELAY * (time.monotonic() - began_at))
            pause = min(1.5 * pause, tolerated, _LONGEST_PAUSE_S)
        if threading.current_thread() is threading.main_thread():
            self.waited_s = waited_before_s + time.monotonic() - began_at
