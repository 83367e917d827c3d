"""Tracks the position and liveness of every rank, and decides whether to keep waiting for a rank."""

import contextlib
import functools
import math
import os
import pickle
import secrets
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
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.waits import Wait, WaitTracker

RESTART_S = 30.0
"""With local steps: how long the other ranks wait in total for a restarted process to catch up."""
_STALLED_S = 120.0
"""By default, `balanced_sync` waits for a restarted rank until its replay has made no progress for this long."""
STOPPED_S = 10.0
"""Timeout after which the ranks stop waiting for a suspended process or an unreachable host."""
_HEARTBEAT_S = 1.0
_SEARCH_S = 0.2
_KEY = "key"
_HAS_EXTRA_WORKERS = "has-guests"
_SHORTEST_PAUSE_S, _USUAL_PAUSE_S, _LONGEST_PAUSE_S = 5e-5, 2e-3, 0.02
_POLL_FRACTION = 0.02
"""The polling interval as a fraction of the time waited so far. Polling less often frees the CPU for other ranks."""
_DRAIN_S = 1.0
_FLUSH_S = 600.0
"""Timeout for sending the last records to other hosts. It is long because they may contain the weights."""


class Presence(Enum):
    """Whether a rank can be expected to reach the point at which the other ranks are waiting."""

    PRESENT = auto()
    RETURNING = auto()
    """The rank has failed and may be restarted, or it has been restarted and is still catching up."""
    ABSENT = auto()


class Ranks:
    """Publishes the status of this process, and reads the status and liveness of the other ranks.

    Attributes:
        rank: the rank of this process. An *extra worker* joined after the job started, and has a rank >= `size`.
        size: the number of processes that the job started with.
        own: the status of this process. The other ranks see changes to it after `announce`.
        workers: the number of workers that the job started with.
        address: the IP address at which other hosts reach this host.
        is_elastic: whether other hosts may join.
        visible_rank: the rank that the script sees. Libraries check that it is below the world size, so an extra worker
            sees the ranks of the last original worker.
        while_waiting: called repeatedly during every `wait`.
        waiting: returns a context that is active while this process waits for a collective.
        before_missing_part: called before the script gets a collective's result that lacks a rank's contribution.
        waits: counts the collectives that this process has started, and tracks which one it is waiting in.
        behind_until: this process only replays until this position, even if its rank has never got that far.
        on_announcement: called after every `announce`.
    """

    def __init__(self, job: Job, group: WorkerGroup | None = None, spill: Path | None = None) -> None:
        directory, hosts = job.directory, job.hosts
        self.group = group = group or WorkerGroup()
        self.rank = rank = job.rank * group.size + group.index
        self.size = size = job.workers * group.size
        self.workers = job.workers
        self.visible_rank = min(rank, size - group.size + group.index)
        self.is_extra_worker = rank >= size
        self.address = job.address
        self.is_elastic = job.elastic
        self.board = Board(directory.path / BOARD_FOLDER, spill)
        self.waited_s = 0.0  # total time that the script has waited for other ranks
        self.while_waiting: Callable[[], None] = lambda: None
        self.waiting: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.before_missing_part: Callable[[], None] = lambda: None
        self.waits = WaitTracker()
        self.behind_until = START
        self.on_announcement: Callable[[], None] = lambda: None
        self._directory = directory
        self._hosts = hosts
        self._host = directory.host()
        self._capacity = directory.capacity * group.size
        self._known_ranks = set(range(size)) - {rank}
        self._searched_at = -math.inf
        self._failure_seen_at: dict[tuple[object, ...], float] = {}
        self._restart_s: float | None = 0.0
        self._progress: dict[int, tuple[tuple[int, Position], float]] = {}
        self._signs = SignsOnBoard(self.board, rank, self._host)
        self._detector = FailureDetector(self._signs, STOPPED_S)
        self._running = RunningRanks(directory)
        self._link = None
        if hosts is not None:
            self._link = BoardLink(self.board, hosts, rank, self._capacity, self._host)
            self._detector.start_heartbeat(_HEARTBEAT_S, self.address)
            if hosts.generation_count(job.rank):  # an earlier process of this rank ran on another host
                deadline = time.monotonic() + STOPPED_S
                self.wait(lambda: self.status(rank) is not None or time.monotonic() > deadline)
                self.board.fetch(journal_prefix(rank))
        if self.is_extra_worker:
            self.board.put(_HAS_EXTRA_WORKERS)
        self.own = self._first_status()
        try_lock(self._signs.lock_of(rank, self.own.generation))
        self.announce()

    @functools.cached_property
    def key(self) -> bytes:
        """The secret that the processes of the job share. On a single host, the first one to ask chooses it."""
        if self._hosts is not None:
            return self._hosts.key
        self.board.put(_KEY, secrets.token_bytes(32))
        key = self.board.get(_KEY)
        assert key is not None
        return bytes(key)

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
        """Wait briefly until this process's records have been sent, so that they survive if its host fails."""
        if self._link is not None:
            self._link.drain(_DRAIN_S)

    def move_to(self, position: Position) -> None:
        self.own.position = position
        self.announce()

    def set_in_step(self, in_step: bool) -> None:
        """Announce whether this process has caught up, which tells the other ranks whether to wait for it."""
        if self.own.in_step != in_step:
            self.own.in_step = in_step
            self.announce()

    @property
    def replays(self) -> bool:
        """Whether this process is replaying: its position is one that its rank or the job has already passed."""
        return self.own.position < self.own.earlier or self.own.position < self.behind_until

    # ---- other ranks

    def status(self, rank: int) -> Status | None:
        """Return the status of a rank, or None if no process with that rank has started yet."""
        record = self.board.get(f"rank-{rank}")
        return None if record is None else pickle.loads(record)

    def others(self) -> dict[int, Status | None]:
        """Return the status of every other rank, including extra workers."""
        now = time.monotonic()
        if now - self._searched_at > _SEARCH_S and self.board.has(_HAS_EXTRA_WORKERS):
            self._searched_at = now
            extra_workers = (rank for rank in range(self.size, self._capacity) if self.board.has(f"rank-{rank}"))
            self._known_ranks |= set(extra_workers) - {self.rank}
        return {rank: self.status(rank) for rank in sorted(self._known_ranks)}

    @property
    def has_extra_workers(self) -> bool:
        """Whether `others` has found a process that joined after the job started."""
        return any(rank >= self.size for rank in self._known_ranks)

    def presence(self, rank: int, status: Status | None) -> Presence:
        """Return whether a rank is keeping up with the others, is being restarted, or should not be waited for."""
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
        """Return whether the process described by `status` is alive and responsive, even if it has not caught up."""
        if status is None or status.ended:
            return False
        return rank == self.rank or self._liveness(rank, status) is Liveness.RESPONDS

    def may_return(self, rank: int, status: Status) -> bool:
        """Return whether the process described by `status` is responsive, or is merely suspended on this host."""
        is_stopped_here = status.host == self._host and not status.ended and self.is_running(rank, status)
        return is_stopped_here or self.responds(rank, status)

    def is_lost(self, rank: int, status: Status | None) -> bool:
        """Return whether a rank is gone permanently: its script has ended, or it failed with no restarts left."""
        if status is not None and (status.ended or self.is_running(rank, status)):
            return status.ended
        return self._directory.given_up(rank // self.group.size)

    def is_awaited_by(self, rank: int) -> bool:
        """Return whether `rank` is waiting for this process in an operation that this process has not started."""
        wait = status.waits_in if (status := self.status(rank)) else None
        return wait is not None and self.rank in wait.needs and not wait.may_have_started(self.waits.begun)

    def ended_without(self, wait: Wait) -> int | None:
        """Return a rank that `wait` needs but whose script finished without calling that operation, or None."""
        statuses = {rank: self.status(rank) for rank in wait.needs}
        ended = {rank: one.all_begun for rank, one in statuses.items() if one and one.all_begun is not None}
        return next((rank for rank, begun in ended.items() if not wait.may_have_started(begun)), None)

    def is_running(self, rank: int, status: Status) -> bool:
        """Return False if the process is known to have exited. This can be detected only on the local host."""
        return not self._signs.has_ended(RankProcess.of(rank, status))

    def _liveness(self, rank: int, status: Status, port: Address | None = None) -> Liveness:
        process = RankProcess.of(rank, status)
        liveness = self._detector.liveness(process, port)
        is_silent = liveness in (Liveness.FROZEN, Liveness.UNREACHABLE)
        return Liveness.RESPONDS if is_silent and self._running.is_reported(process) else liveness

    def tested_liveness(self, rank: int, status: Status) -> Liveness:
        """Return the liveness of a process. If it is on another host and unresponsive, start a test connection."""
        if status.ended or self._directory.given_up(rank // self.group.size):
            return Liveness.ENDED
        return self._liveness(rank, status, status.port)

    def is_out_of_reach(self, rank: int) -> bool:
        """Return whether a test connection to an unresponsive rank ended without showing if the rank is alive."""
        status = self.status(rank)
        return status is not None and self._detector.has_probed(RankProcess.of(rank, status))

    def is_awaited(self, rank: int, status: Status | None, restart_s: float) -> bool:
        """Return whether to keep waiting for a rank.

        A restarting rank is awaited for `restart_s` seconds in total, over all waits after the same failure.
        """
        presence = self.presence(rank, status)
        if presence is not Presence.RETURNING or not restart_s:
            return presence is Presence.PRESENT
        assert status is not None
        return self._is_within_restart_time(rank, status, restart_s)

    def set_wait_for_restart(self, seconds: float | None) -> None:
        """Set the timeout of `is_returning`. With None, wait for a rank as long as its restart makes progress."""
        self._restart_s = seconds

    def is_returning(self, rank: int, status: Status | None) -> bool:
        """Return whether `balanced_sync` should keep waiting for a rank that has failed or is still catching up."""
        if status is None or status.ended or rank >= self.size or self._restart_s == 0:
            return False
        if self.responds(rank, status):
            is_expected = not status.in_exchange
        else:
            is_on_lost_host = self._restart_s is not None and status.host != self._host
            is_expected = is_on_lost_host or self.presence(rank, status) is Presence.RETURNING
        if self._restart_s is None:
            return is_expected and time.monotonic() - self.last_progress(rank, status) < _STALLED_S
        return is_expected and self._is_within_restart_time(rank, status, self._restart_s)

    def last_progress(self, rank: int, status: Status) -> float:
        """Return when this method first saw the rank's current process at its current position."""
        progress = status.generation, status.position
        if rank not in self._progress or self._progress[rank][0] != progress:
            self._progress[rank] = progress, time.monotonic()
        return self._progress[rank][1]

    def _is_within_restart_time(self, rank: int, status: Status, restart_s: float) -> bool:
        """Return whether less than `restart_s` has passed since this method first saw the rank's latest failure."""
        failure = rank, status.earlier if self.responds(rank, status) else max(status.position, status.earlier)
        now = time.monotonic()
        return now - self._failure_seen_at.setdefault(failure, now) < restart_s

    def wait(self, condition: Callable[[], bool], idle: Callable[[], None] = lambda: None) -> None:
        """Poll until `condition` returns True, calling `idle` between polls."""
        pause, began_at = _SHORTEST_PAUSE_S, time.monotonic()
        waited_before_s = self.waited_s  # `idle` may wait too
        while not condition():
            self.while_waiting()
            idle()
            time.sleep(pause)
            tolerated = max(_USUAL_PAUSE_S, _POLL_FRACTION * (time.monotonic() - began_at))
            pause = min(1.5 * pause, tolerated, _LONGEST_PAUSE_S)
        if threading.current_thread() is threading.main_thread():
            self.waited_s = waited_before_s + time.monotonic() - began_at
