"""The inputs of the failure detector for a script's processes: their file locks and their heartbeats on the board."""

import itertools
import os
import time
from pathlib import Path
from typing import NamedTuple

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.ranks.status import Status
from gosgd.gossip.communication.membership.liveness_locks import is_held


class RankProcess(NamedTuple):
    """Identifies one process of a rank. `generation` is the rank's restart count."""

    rank: int
    generation: int
    host: str
    pid: int

    @classmethod
    def of(cls, rank: int, status: Status) -> RankProcess:
        return cls(rank, status.generation, status.host, status.pid)


class SignsOnBoard:
    """Gives the failure detector access to the ranks' locks and heartbeats. `rank` and `host` identify this process."""

    def __init__(self, board: Board, rank: int, host: str) -> None:
        self._board = board
        self._rank = rank
        self._host = host
        self._beats = itertools.count()

    def lock_of(self, rank: int, generation: int) -> Path:
        """Return the file that a process keeps locked until it exits."""
        return self._board.folder / f".{rank}-{generation}.lock"

    def advance_heartbeat(self) -> None:
        self._board.replace(f"beat-{self._rank}", f"{os.getpid()} {next(self._beats)}".encode())

    def read_heartbeat(self, process: RankProcess) -> object:
        """Return a value that keeps changing while `process` runs: its heartbeat, or the time if it is local."""
        if not self.is_local(process):
            return self._board.get(f"beat-{process.rank}")
        # Locally, /proc is more reliable than a heartbeat, which stalls while the script holds the GIL.
        return "stopped" if is_stopped(process.pid) else time.monotonic_ns()

    def has_ended(self, process: RankProcess) -> bool:
        return self.is_local(process) and not is_held(self.lock_of(process.rank, process.generation))

    def is_local(self, process: RankProcess) -> bool:
        return process.host == self._host


def is_stopped(pid: int) -> bool:
    """Return whether a local process has been suspended by a signal such as SIGSTOP."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] == b"T"
    except OSError, IndexError:  # the process has just exited
        return False
