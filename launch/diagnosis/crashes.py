"""Diagnoses worker crashes: locates segmentation faults, and detects OOM kills and repeated errors."""

import contextlib
import re
import signal
from collections.abc import Sequence
from pathlib import Path

from gosgd.configs.user_code_location import CodeOrigin, code_origin
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.local_ranks import StackFiles
from gosgd.launch.diagnosis.rank_state import DiagnosisFiles
from gosgd.launch.diagnosis.stacks import find_user_location, parse_stack_dump, strip_loader_parent_frames
from gosgd.utils.usable_memory import available_memory, out_of_memory_kills

_FATAL_ERROR_PATTERN = re.compile(r"Fatal Python error: (.+)")


class CrashAnalyzer:
    """Explains why a worker crashed, and remembers its last two errors to detect crashes that a restart cannot fix."""

    def __init__(self, stacks: StackFiles) -> None:
        self._stack_files = stacks
        self._oom_kills = out_of_memory_kills()
        self._recent_errors: dict[int, list[str]] = {}

    def explain(self, job: ShmDirectory, worker: int, code: int, step: int, output: Sequence[str]) -> str:
        """Record a worker's crash and return its cause, such as " (segmentation fault at train.py:7)", or "".

        Args:
            step: the training step at which the worker crashed.
            output: the last lines of the worker's stderr, which may contain a `faulthandler` stack dump.
        """
        diagnosis_files = DiagnosisFiles(job)
        dumps = {
            report.state.rank: _read_and_truncate(diagnosis_files.dump(report.state.rank))
            for report in diagnosis_files.reports()
            if report.worker == worker
        }
        for rank, text in dumps.items():
            if text:
                self._stack_files.add(rank, "failure", text)
        fault = next(filter(None, map(_describe_fault, [*dumps.values(), "\n".join(output)])), "")
        error = diagnosis_files.take_error(worker) or (f"{fault} in step {step}" if fault and step else "")
        self._recent_errors[worker] = [*self._recent_errors.get(worker, [])[-1:], error]
        return fault or self._describe_oom(code, output)

    def is_repeated_failure(self, worker: int) -> bool:
        """Return whether the last two failures of a worker were the same exception or fault at the same step."""
        errors = self._recent_errors.get(worker, [])
        return len(errors) == 2 and errors[0] == errors[1] != ""

    def _describe_oom(self, exit_code: int, stderr_lines: Sequence[str]) -> str:
        loader_died = any("DataLoader worker (pid" in line for line in stderr_lines[-3:])
        if not (exit_code == -signal.SIGKILL or loader_died) or out_of_memory_kills() <= self._oom_kills:
            return ""
        self._oom_kills += 1
        victim = "a loader process" if exit_code > 0 else "it"
        return f" (out of memory: the kernel has killed {victim}; the job may use {available_memory() / 2**30:.1f} GiB)"


def _read_and_truncate(path: Path) -> str:
    """Read a stack dump file and empty it, so that the same dump is not blamed for the worker's next crash."""
    with contextlib.suppress(OSError), path.open("r+", errors="replace") as file:
        text = file.read()
        file.truncate(0)
        return text
    return ""


def _describe_fault(dump: str) -> str:
    if (fatal := _FATAL_ERROR_PATTERN.search(dump)) is None:
        return ""
    stacks = parse_stack_dump(dump[fatal.end() :])
    crashed_stack = next((stack for title, stack in stacks.items() if title.startswith("Current")), ())
    # If the crashed thread ran no user code (e.g. an autograd thread), report the main thread's location instead.
    has_user_frame = any(code_origin(frame.file) is CodeOrigin.USER for frame in crashed_stack)
    stack = crashed_stack if has_user_frame or not stacks else [*stacks.values()][-1]
    loader_stack = strip_loader_parent_frames(stack)
    if (location := find_user_location(loader_stack, Path.cwd())) is None:
        return ""
    return f" ({fatal[1].lower()}{' in a loader process' if loader_stack != stack else ''} at {location})"
