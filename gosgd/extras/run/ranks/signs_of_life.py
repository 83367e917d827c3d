"""What the failure detector sees of the processes of a script: their locks, and their heartbeats on the board."""

from __future__ import annotations

import itertools
import os
import time
from pathlib import Path
from typing import NamedTuple

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.ranks.status import Status
from gosgd.gossip.communication.membership.liveness_locks import is_held


class RankProcess(NamedTuple):
    """One of the processes that have had a rank."""

    rank: int
    generation: int
    host: str
    pid: int

    @classmethod
    def of(cls, rank: int, status: Status) -> RankProcess:
        """Return the process that has announced a status."""
        return cls(rank, status.generation, status.host, status.pid)


class SignsOnBoard:
    """Gives the failure detector the locks and heartbeats of the ranks. `rank` and `host` are this process's."""

    def __init__(self, board: Board, rank: int, host: str) -> None:
        self._board = board
        self._rank = rank
        self._host = host
        self._beats = itertools.count()

    def lock_of(self, rank: int, generation: int) -> Path:
        """Return the file that a process locks for as long as it lives."""
        return self._board.folder / f".{rank}-{generation}.lock"

    def advance_heartbeat(self) -> None:
        """Replace the heartbeat of this rank."""
        self._board.replace(f"beat-{self._rank}", f"{os.getpid()} {next(self._beats)}".encode())

    def read_heartbeat(self, process: RankProcess) -> object:
        """Return the heartbeat of a process on another host. On this one, return the time unless it is stopped."""
        if not self.is_local(process):
            return self._board.get(f"beat-{process.rank}")
        # A heartbeat would also end while the script holds the interpreter's lock.
        return "stopped" if is_stopped(process.pid) else time.monotonic_ns()

    def has_ended(self, process: RankProcess) -> bool:
        """Return whether a process of this host has released its lock."""
        return self.is_local(process) and not is_held(self.lock_of(process.rank, process.generation))

    def is_local(self, process: RankProcess) -> bool:
        """Return whether a process is on this host."""
        return process.host == self._host


def is_stopped(pid: int) -> bool:
    """Return whether a signal has stopped a process of this host."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] == b"T"
    except (OSError, IndexError):  # it has just ended
        return False
