"""Runs commands side by side, each with a log, until a deadline."""

import contextlib
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from benchmarks.common import report
from benchmarks.gpu.results import FAILED, PASSED, TIMED_OUT, Results

_GRACE_S = 8.0
_POLL_S = 0.1


def judge_exit_code(code: int) -> dict[str, Any]:
    return {"status": FAILED, "reason": f"exit code {code}"} if code else {"status": PASSED}


@dataclass
class Command:
    """A row that passes or fails.

    Attributes:
        judge: returns the row's fields, given the exit code.
    """

    group: str
    name: str
    arguments: Sequence[str]
    folder: Path
    variables: Mapping[str, str] = field(default_factory=dict)
    judge: Callable[[int], dict[str, Any]] = judge_exit_code


def file_name(name: str) -> str:
    return re.sub(r"\W+", "_", name).strip("_")[:80]


def run_side_by_side(commands: Sequence[Command], lanes: int, deadline: float, logs: Path, results: Results) -> None:
    """Start the commands in their order, `lanes` at a time. `deadline` is a value of `time.monotonic`."""
    is_over = threading.Event()

    def run(command: Command) -> None:
        began = time.monotonic()
        if is_over.is_set() or began >= deadline:
            return
        log = logs / f"{file_name(command.name)}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                command.arguments,
                cwd=command.folder,
                env={**os.environ, **command.variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        while process.poll() is None and time.monotonic() < deadline and not is_over.wait(_POLL_S):
            pass
        was_stopped = process.poll() is None
        _stop(process)
        fields = command.judge(process.returncode) | {"seconds": round(time.monotonic() - began, 1), "log": log.name}
        if was_stopped:
            fields |= {"status": TIMED_OUT, "reason": f"stopped after {fields['seconds']:.0f} s"}
        results.update(command.name, **fields)
        report.progress(f"{fields['status']} in {fields['seconds']:.0f} s: {command.name}")

    with ThreadPoolExecutor(lanes) as threads:
        try:
            list(threads.map(run, commands))
        finally:
            is_over.set()


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a command so that it can report, and then kill what is left, which would disturb the timings."""
    descendants = []  # workers have process groups of their own
    if process.poll() is None:
        with contextlib.suppress(psutil.NoSuchProcess):
            descendants = psutil.Process(process.pid).children(recursive=True)
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_GRACE_S)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    for descendant in descendants:
        with contextlib.suppress(psutil.NoSuchProcess):
            descendant.kill()
    process.wait()
