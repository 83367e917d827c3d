"""Deviations: events that may make a script's result differ from torchrun's by more than rounding.

Any code in a worker can call `record` or `warn`. Entries are stored on the board, so that they outlive the process and
reach all hosts. From there they are copied to the checkpoint and the summary.
"""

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
    """Record a deviation at the current step, to be printed only at the end of the job."""
    _log.info("%s", reason)


def warn(reason: str) -> None:
    """Record a deviation like `record`, and also log it as a warning right away."""
    _log.warning("%s", reason)


def warn_of_lost_state(reason: str) -> None:
    """Like `warn`, for proof that a recovery has not restored the script's state. The job then ends with an error."""
    _log.warning("%s", reason, extra={"check": "inexact_recovery"})


class Deviations(logging.Handler):
    """Collects a job's deviations. Each reason appears once, with the optimizer step at which it first occurred."""

    def __init__(self, board: Board) -> None:
        super().__init__()
        self._board = board
        self.present_step: Callable[[], int] = lambda: 0

    def install(self) -> None:
        """Start collecting this process's calls of `record` and `warn`."""
        _log.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        entry: Deviation = {"step": self.present_step(), "reason": record.getMessage()}
        if check := getattr(record, "check", None):
            entry["check"] = check
        self.extend([entry])

    def extend(self, entries: Iterable[Deviation]) -> None:
        """Store deviations on the board, for example those loaded from a checkpoint."""
        for entry in entries:
            self._board.put(f"{_PREFIX}{zlib.crc32(ascii(entry['reason']).encode()):x}", json.dumps(entry).encode())

    def entries(self) -> list[Deviation]:
        records = (self._board.get(name) for name in self._board.names() if name.startswith(_PREFIX))
        return sorted((json.loads(one) for one in records if one), key=lambda one: (one["step"], one["reason"]))
