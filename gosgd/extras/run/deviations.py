"""The reasons for which the result of a script may differ from torchrun's by more than rounding.

Any part of a worker calls `record` or `warn`. The entries go to the board, so that they outlive their process and reach
all hosts, and from there to the checkpoint and the summary.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Callable, Iterable

from gosgd.extras.run.ranks.board import Board
from gosgd.trainers.run_files.run_summary import Deviation

_PREFIX = "deviation-"
_log = logging.getLogger("gosgd.deviations")
_log.setLevel(logging.INFO)


def record(reason: str) -> None:
    """Add an entry for the current step. The terminal shows it only at the end of the job."""
    _log.info("%s", reason)


def warn(reason: str) -> None:
    """Add an entry like `record`, and show it at once as a warning."""
    _log.warning("%s", reason)


class Deviations(logging.Handler):
    """The entries of a job. Each reason appears once, with the step at which it was first recorded.

    Attributes:
        present_step: returns the number of updates so far.
    """

    def __init__(self, board: Board) -> None:
        super().__init__()
        self._board = board
        self.present_step: Callable[[], int] = lambda: 0

    def install(self) -> None:
        """Receive the calls of `record` and `warn` in this process."""
        _log.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.extend([{"step": self.present_step(), "reason": record.getMessage()}])

    def extend(self, entries: Iterable[Deviation]) -> None:
        """Put entries on the board, such as those of a checkpoint."""
        for entry in entries:
            self._board.put(f"{_PREFIX}{zlib.crc32(ascii(entry['reason']).encode()):x}", json.dumps(entry).encode())

    def entries(self) -> list[Deviation]:
        """Return the entries of all ranks, in the order of their steps."""
        records = (self._board.get(name) for name in self._board.names() if name.startswith(_PREFIX))
        return sorted((json.loads(one) for one in records if one), key=lambda one: (one["step"], one["reason"]))
