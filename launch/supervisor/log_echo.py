"""Echoes worker output to the supervisor's terminal."""

import contextlib
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from gosgd.gossip.communication.transports.transfer_progress import PROGRESS_PREFIX
from gosgd.launch.supervisor.growing_log import LogTailer, show_lines
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import SupervisorCallback
from gosgd.utils.errors import one_line

_LOG_LINE_PATTERN = re.compile(r"[\d-]+ [\d:,]+ [A-Z]+ ")
_LOG_WARNING_PATTERN = re.compile(r"[\d-]+ [\d:,]+ (?P<level>WARNING|ERROR|CRITICAL) (?P<text>.*)")
_PYTHON_WARNING_PATTERN = re.compile(r"\S.*?:\d+: \w*(?P<level>Warning): (?P<text>.*)")
_WORKER_PREFIX = re.compile(r"^worker \d+: ")
_PATH_OR_NUMBER = re.compile(r"\S*/\S*|\d+")
_MAX_SIMILAR_WARNINGS = 5
"""Maximum number of repeats shown for warnings that differ only in numbers and paths, e.g. for corrupt images."""


class StderrRecorder:
    """Keeps a copy of the launcher's stderr, so that warnings it has printed are not shown again for each worker."""

    def __init__(self) -> None:
        self._stream = sys.stderr
        self.text = ""

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Tee `sys.stderr` into `text` while the context is active."""
        self._stream = sys.stderr
        with contextlib.redirect_stderr(self):  # type: ignore[type-var, unused-ignore]
            yield

    def write(self, text: str) -> int:
        self.text += text
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class LogEcho(SupervisorCallback):
    """Prints each distinct warning from the workers and their `DataLoader` workers once.

    Args:
        echo_all: whether to also echo stdout and all other log lines.
        launcher_output: output of the launcher, whose warnings are not shown again.
    """

    def __init__(self, echo_all: bool, launcher_output: str = "", echo_stdout: bool = False) -> None:
        self._echo_all = echo_all
        self._echo_stdout = echo_all or echo_stdout
        self._launcher_output = launcher_output
        self._workers: Sequence[WorkerProcess] = ()
        self._log_tailers: dict[Path, LogTailer] = {}
        self._shown_warnings: set[str] = set()
        self._similar_counts: Counter[str] = Counter()

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        self._workers = workers
        self.finish()

    def finish(self) -> None:
        """Print the workers' new warnings, and with `echo_all` also their other new output."""
        for worker in self._workers:
            if worker.logs is None:
                continue
            log_path = worker.logs.stderr
            show_lines(self.select(self._new_lines(log_path), log_path), sys.stderr)
            if self._echo_stdout:
                show_lines(self._new_lines(worker.logs.stdout), sys.stdout)

    def _new_lines(self, log_path: Path) -> list[str]:
        return self._log_tailers.setdefault(log_path, LogTailer(log_path)).new_lines()

    def select(self, lines: Iterable[str], log: Path) -> Iterator[str]:
        """Filter and format a worker's new stderr lines for the terminal."""
        for line in lines:
            if line.startswith(PROGRESS_PREFIX) or (self._echo_all and _LOG_LINE_PATTERN.match(line)):
                yield line
            elif warning := _LOG_WARNING_PATTERN.match(line) or _PYTHON_WARNING_PATTERN.match(line):
                yield from self._deduplicate(warning["level"].lower(), warning["text"] or f"see {log}", log)

    def _deduplicate(self, level: str, text: str, log: Path) -> Iterator[str]:
        message = _WORKER_PREFIX.sub("", text)
        template = _PATH_OR_NUMBER.sub("", message)
        if (
            message in self._shown_warnings
            or f"{message}\n" in self._launcher_output
            or self._similar_counts[template] > _MAX_SIMILAR_WARNINGS
        ):
            return
        self._shown_warnings.add(message)
        self._similar_counts[template] += 1
        suffix = (
            f" (similar messages go only to the logs, such as {log})"
            if self._similar_counts[template] > _MAX_SIMILAR_WARNINGS
            else ""
        )
        yield f"gosgd: {level}: {one_line(text)}{suffix}"
