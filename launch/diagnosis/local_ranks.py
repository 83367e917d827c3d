"""Collects the states of this host's ranks from their reports, from /proc, and from `faulthandler` dumps."""

import contextlib
import os
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path

from gosgd.launch.diagnosis.patience import HangTimeouts
from gosgd.launch.diagnosis.rank_state import DUMP_SIGNAL, Activity, DiagnosisFiles, ProcessReport, RankState
from gosgd.launch.diagnosis.stacks import (
    SourceLocation,
    Stack,
    find_user_location,
    format_stack,
    parse_stack_dump,
    strip_loader_parent_frames,
)

_DUMP_TIMEOUT_S = 0.5  # enough for a `faulthandler` stack dump, unless the process is stuck in the kernel
_POLL_INTERVAL_S = 0.02


class StackFiles:
    """The run directory's `stacks` folder, with one stack trace file per rank."""

    def __init__(self, run_directory: Path) -> None:
        self.folder = run_directory / "stacks"

    def add(self, rank: int, title: str, text: str) -> None:
        with contextlib.suppress(OSError):  # a full disk must not stop training
            self.folder.mkdir(exist_ok=True)
            with (self.folder / f"rank-{rank}.txt").open("a") as file:
                file.write(f"==== {datetime.now():%Y-%m-%d %H:%M:%S}, {title}\n{text}\n")


class LocalRanks:
    """Determines what each local training process is doing (computing, waiting, stuck), for hang detection."""

    def __init__(self, files: DiagnosisFiles, patience: HangTimeouts) -> None:
        self._files = files
        self._timeouts = patience
        self._cwd = Path.cwd()
        self._dump_cache: dict[int, tuple[object, SourceLocation | None, str]] = {}
        self._stack_texts: dict[int, str] = {}

    def states(self, workers: Mapping[int, int | None]) -> list[RankState]:
        """Return the states of the ranks that are running or have finished their script.

        Args:
            workers: the PID of each of this supervisor's workers, or None for a worker that is not running.
        """
        states = {}
        reports = self._files.reports()
        for report in reports:
            state = report.state
            status = _read_proc_status(state.pid)
            if workers.get(report.worker) in (state.pid, status.parent):
                self._add_observed_state(report, status.is_stopped)
                states[state.rank] = state
            elif state.activity is Activity.ENDED and report.worker in workers and workers[report.worker] is None:
                state.pid = 0
                states[state.rank] = state
        group_size = reports[0].group_size if reports else 1
        for worker, pid in workers.items():
            for rank in range(worker * group_size, (worker + 1) * group_size):
                if pid is not None and rank not in states:  # no status file yet, so it is still importing torch
                    activity = Activity.STOPPED if _read_proc_status(pid).is_stopped else Activity.STARTS
                    states[rank] = RankState(rank=rank, pid=pid, activity=activity)
        return list(states.values())

    def _add_observed_state(self, report: ProcessReport, is_stopped: bool) -> None:
        """Detect states that a process cannot report itself: suspended, holding the GIL, or stuck in a DataLoader."""
        state = report.state
        self._stack_texts[state.rank] = report.stacks
        if is_stopped:
            state.activity, state.wait = Activity.STOPPED, None
        elif time.monotonic() - state.time > self._timeouts.stall_timeout_s:
            state.activity, state.wait = Activity.HOLDS_LOCK, None
            state.place = self._find_stuck_location(report, state.time)
        elif state.activity is Activity.WAITS_FOR_LOADER:
            if stopped_pids := [pid for pid in child_pids(state.pid) if _read_proc_status(pid).is_stopped]:
                state.activity, state.pid = Activity.STOPPED, stopped_pids[0]
            else:
                state.loader = self._find_stuck_location(report, (state.pid, state.progress, state.place))
        else:
            self._dump_cache.pop(state.rank, None)

    def _find_stuck_location(self, report: ProcessReport, cache_key: object) -> SourceLocation | None:
        """Return the source line where a rank or its DataLoader worker is stuck, cached until `cache_key` changes."""
        rank = report.state.rank
        if rank not in self._dump_cache or self._dump_cache[rank][0] != cache_key:
            dump_stacks = (
                self._dump_main_stack if report.state.activity is Activity.HOLDS_LOCK else self._dump_loader_stacks
            )
            self._dump_cache[rank] = cache_key, *dump_stacks(report)
        _, location, self._stack_texts[rank] = self._dump_cache[rank]
        return location

    def _dump_main_stack(self, report: ProcessReport) -> tuple[SourceLocation | None, str]:
        # Send the stack dump signal to a background thread, because it could interrupt a system call in the main one.
        stacks = self._dump(report.state.rank, report.thread)
        text = "".join(f"{title}\n{format_stack(stack, self._cwd)}" for title, stack in stacks.items())
        return find_user_location([*stacks.values()][-1], self._cwd) if stacks else None, text

    def _dump_loader_stacks(self, report: ProcessReport) -> tuple[SourceLocation | None, str]:
        """Dump DataLoader workers' stacks until one is in user code. Return that source line and the stack traces."""
        location, text = None, report.stacks
        for pid in child_pids(report.state.pid):
            for stack in self._dump(report.state.rank, pid).values() if _read_proc_status(pid).has_dump_handler else ():
                text += f"Process {pid}:\n{format_stack(stack, self._cwd)}"
                if (loader_stack := strip_loader_parent_frames(stack)) != stack and (
                    location := find_user_location(loader_stack, self._cwd)
                ):
                    return location, text
        return location, text

    def _dump(self, rank: int, pid: int) -> dict[str, Stack]:
        """Trigger a `faulthandler` stack dump, and parse it once the file stops growing."""
        text = ""
        with contextlib.suppress(OSError), self._files.dump(rank).open(errors="replace") as file:  # PID may be gone
            file.seek(0, os.SEEK_END)
            os.kill(pid, DUMP_SIGNAL)
            deadline = time.monotonic() + _DUMP_TIMEOUT_S
            while time.monotonic() < deadline:
                time.sleep(_POLL_INTERVAL_S)
                chunk = file.read()
                if text and not chunk:
                    break
                text += chunk
        return parse_stack_dump(text)

    def write_stacks(self, states: list[RankState], stack_files: StackFiles, title: str) -> None:
        for state in states:
            if stack_text := self._stack_texts.get(state.rank):
                stack_files.add(state.rank, f"process {state.pid}, {title}", stack_text)


class _ProcessStatus:
    """Selected fields of /proc/PID/status. The flags are False for a process that has exited."""

    def __init__(self, entries: Mapping[str, str]) -> None:
        self.parent = int(entries.get("PPid", -1))
        self.is_stopped = entries.get("State", "").startswith(("T", "t"))
        self.has_dump_handler = bool(int(entries.get("SigCgt", "0"), 16) >> (DUMP_SIGNAL - 1) & 1)


def _read_proc_status(pid: int) -> _ProcessStatus:
    try:
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        lines = []
    return _ProcessStatus({name: value.strip() for name, _, value in (line.partition(":") for line in lines)})


def child_pids(pid: int) -> list[int]:
    try:
        return [
            int(child) for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()
        ]
    except OSError:  # the process has just exited
        return []
