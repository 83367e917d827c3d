"""Liveness of a script's processes as reported by their supervisors.

Heartbeats are sent and received in threads, which stall while the script holds the GIL, for example in `json.load`. A
supervisor can see that a process is running without its cooperation, and tells the other supervisors through the job's
store.
"""

import contextlib
import json
import pickle
import time
from collections.abc import Mapping

from gosgd.extras.run.ranks.board import BOARD_FOLDER, Board
from gosgd.extras.run.ranks.signs_of_life import RankProcess, SignsOnBoard, is_stopped
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.utils.atomic_files import write_shm_text

_VALID_S = 8.0
"""How long a report stays valid: longer than the reporting interval, but shorter than a rank's failure timeout."""


class RunningRanks:
    """Lists the running ranks of this host, and stores the running ranks that other supervisors have reported."""

    def __init__(self, directory: ShmDirectory) -> None:
        self._folder = directory.path / BOARD_FOLDER
        self._file = directory.path / "running-elsewhere.json"
        self._host = directory.host()

    def list_local_processes(self) -> list[str]:
        """Return the names of this host's processes that have neither exited nor been suspended."""
        found = []
        with contextlib.suppress(FileNotFoundError):  # the job has ended
            for rank in {int(lock.name[1:].partition("-")[0]) for lock in self._folder.glob(".*.lock")}:
                board = Board(self._folder)
                if record := board.get(f"rank-{rank}"):
                    process, signs = RankProcess.of(rank, pickle.loads(record)), SignsOnBoard(board, rank, self._host)
                    if signs.is_local(process) and not signs.has_ended(process) and not is_stopped(process.pid):
                        found.append(_name_of(process))
        return found

    def record_remote_liveness(self, reported_at: Mapping[str, float]) -> None:
        """Store when each remote process was last reported as running, in this host's monotonic time."""
        with contextlib.suppress(OSError):  # the shared memory is full; heartbeats still work
            write_shm_text(self._file, json.dumps(reported_at))

    def is_reported(self, process: RankProcess) -> bool:
        """Return whether another host's supervisor has recently reported `process` as running."""
        try:
            reported_at = json.loads(self._file.read_text()).get(_name_of(process))
        except FileNotFoundError:
            return False
        return reported_at is not None and time.monotonic() - reported_at < _VALID_S


def _name_of(process: RankProcess) -> str:
    return f"{process.rank}.{process.generation}"
