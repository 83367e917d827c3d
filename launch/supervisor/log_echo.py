"""Repeats output of the workers on the terminal of their supervisor."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from gosgd.launch.supervisor.growing_log import GrowingLog, show_lines
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import SupervisorCallback

_EVERY_LINE = re.compile("")
_LOGGED = re.compile(r"[\d-]+ [\d:,]+ [A-Z]+ ")
_LOGGED_PROBLEM = re.compile(r"[\d-]+ [\d:,]+ (WARNING|ERROR) ")


class LogEcho(SupervisorCallback):
    """Repeats what the workers log. The supervisor itself shows the last lines of a worker that ends the job.

    Args:
        everything: whether to repeat their standard output and all logged lines, or only warnings and errors.
    """

    def __init__(self, everything: bool) -> None:
        self._everything = everything
        self._workers: Sequence[WorkerProcess] = ()
        self._logs: dict[Path, GrowingLog] = {}

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        """Repeat the new lines."""
        self._workers = workers
        self.finish()

    def finish(self) -> None:
        """Repeat the lines since the last call."""
        for worker in self._workers:
            if worker.logs is None:
                continue
            self._repeat(worker.logs.stderr, _LOGGED if self._everything else _LOGGED_PROBLEM, sys.stderr)
            if self._everything:
                self._repeat(worker.logs.stdout, _EVERY_LINE, sys.stdout)

    def _repeat(self, log: Path, wanted: re.Pattern[str], stream: TextIO) -> None:
        lines = self._logs.setdefault(log, GrowingLog(log)).new_lines()
        show_lines(filter(wanted.match, lines), stream)
