"""Forwards the output of a script's workers to the launcher's terminal."""

import sys
from collections.abc import Sequence
from pathlib import Path

from gosgd.extras.run.terminal import CONTINUES
from gosgd.launch.supervisor.growing_log import LogTailer, show_lines
from gosgd.launch.supervisor.supervised_process import WorkerProcess

WARNING = "gosgd: warning: "
"""Prefix of gosgd's warnings in a worker's log."""
REMARK = "gosgd: note: "
"""Prefix of gosgd's informational messages in a worker's log. It is stripped before they are shown."""
FAILURE = "The script has failed:"
"""Marker line that precedes the traceback of a failed script in a worker's log."""


class _ScriptLogTailer(LogTailer):
    """Tails a worker's log up to the traceback of a failure, which the supervisor prints separately."""

    _has_failed = continues = False

    def new_lines(self) -> list[str]:
        if self._has_failed:
            return []
        lines = super().new_lines()
        self._has_failed = FAILURE in lines
        return lines[: lines.index(FAILURE)] if self._has_failed else lines


class ScriptOutput:
    """Shows the stdout of all workers, the stderr of the first worker, and each of gosgd's messages once."""

    def __init__(self) -> None:
        self._files: dict[Path, _ScriptLogTailer] = {}
        self._warnings: set[str] = set()

    def show_news(self, workers: Sequence[WorkerProcess]) -> None:
        """Show what each worker's current process has written since the last call."""
        files: dict[Path, _ScriptLogTailer] = {}
        for worker in workers:
            if worker.logs is None:
                continue
            output, errors = worker.logs.stdout, worker.logs.stderr
            files |= {path: self._files.get(path) or _ScriptLogTailer(path) for path in (output, errors)}
            show_lines(files[output].new_lines(), sys.stdout)
            shown = []
            for line in files[errors].new_lines():
                is_first = worker is workers[0] and (worker.attempt == 0 or files[errors].continues)
                if line == CONTINUES:
                    files[errors].continues = True
                elif self._is_shown(line, is_first):
                    shown.append(line.removeprefix(REMARK))
            show_lines(shown, sys.stderr)
        self._files = files

    def _is_shown(self, line: str, is_first: bool) -> bool:
        if not line.startswith((WARNING, REMARK)):
            return is_first and bool(line.strip())
        is_new = line not in self._warnings
        self._warnings.add(line)
        return is_new
