"""Reconstructs worker status from metrics files, for workers that have exited or that run on other hosts."""

import itertools
import os
import time
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from gosgd.launch.rendezvous.host_status import WorkerStatus
from gosgd.launch.status.job_status import JobStatus, WorkerRow
from gosgd.trainers.run_files.run_directory import RunDirectory, parse_timestamped_records
from gosgd.trainers.run_files.time_breakdown import find_stragglers
from gosgd.trainers.run_files.worker_records import pace_between, training_metrics

_TAIL_BYTES = 1 << 16
_RECENT_LINES = 10
"""The logging intervals over which a running worker's waiting is averaged. A single one may contain no exchange."""
_MAX_MISSED_LOG_INTERVALS = 3
"""A worker is shown as unresponsive if it logs nothing for this many logging intervals and for `_MIN_SILENCE_S`."""
_MIN_SILENCE_S = 60.0
"""Minimum log age at which a worker counts as unresponsive. Network file systems can delay writes this long."""


class RecordedWorker(NamedTuple):
    """A worker's status and the global step, as of the worker's last metrics record."""

    worker: WorkerRow
    job_step: int


def recorded_workers(directory: RunDirectory) -> dict[int, RecordedWorker]:
    """Return, by rank, the workers that have logged metrics since the run was last started or resumed."""
    workers_by_rank = {}
    for rank, lines in recent_lines(directory).items():
        worker = _worker_row(rank, lines, has_process=(directory.path / f"workers/{rank}/pid").exists())
        workers_by_rank[rank] = RecordedWorker(worker, lines[-1].get("job_step", 0))
    return workers_by_rank


def recent_lines(directory: RunDirectory) -> dict[int, list[dict[str, Any]]]:
    lines_by_rank = {}
    start_time = _job_start_time(directory)
    for path in directory.path.glob("workers/*/metrics.jsonl"):
        lines = [line for line in _last_lines(path, start_time) if "step" in line]
        if lines and path.parent.name.isdecimal():
            lines_by_rank[int(path.parent.name)] = lines
    return dict(sorted(lines_by_rank.items()))


def add_logged_metrics(status: JobStatus, directory: RunDirectory) -> None:
    """Fill in the loss, waiting and traffic of the workers whose files are in the directory, and mark stragglers."""
    lines_by_rank, step_seconds = recent_lines(directory), {}
    for worker in status.workers:
        if not (lines := lines_by_rank.get(worker.rank)):
            continue
        last_line = lines[-1]
        pace = pace_between(lines[-_RECENT_LINES - 1 :][0], last_line)
        if "time_breakdown" in last_line and (worker.state == "ended" or not pace.steps_per_second):
            pace = pace_between(None, last_line)
        worker.metrics = next(filter(None, map(training_metrics, reversed(lines))), {})
        worker.waiting_share, worker.sent_bytes_per_second = pace.waiting_share, pace.sent_bytes_per_second
        worker.sent_bytes = last_line.get("total_sent_bytes", last_line.get("exchange", {}).get("sent_bytes"))
        if "simulated_seconds" in last_line:
            worker.steps_per_simulated_second = pace.steps_per_second
            status.simulated_seconds = max(status.simulated_seconds or 0.0, last_line["simulated_seconds"])
        if pace.steps_per_second:
            step_seconds[worker.rank] = pace.work_s or 1 / pace.steps_per_second
    stragglers = find_stragglers(step_seconds)
    for worker in status.workers:
        worker.straggler = worker.rank in stragglers if worker.rank in step_seconds else None


def logged_step_rate(lines: list[dict[str, Any]], worker: WorkerStatus, window_s: float) -> float | None:
    """Return a live worker's steps per second since the line that it logged about `window_s` ago, if it has one."""
    own_lines = [line for line in lines if worker.step - worker.steps < line["step"] <= worker.step]
    if not own_lines:
        return None
    now = time.time()
    if worker.quiet_s and len(own_lines) > 1:
        interval_s = max(after["time"] - before["time"] for before, after in itertools.pairwise(own_lines))
        if now - own_lines[-1]["time"] > interval_s + window_s:  # stalled, since its next line is overdue
            return 0.0
    start = next((line for line in reversed(own_lines) if line["time"] <= now - window_s), own_lines[0])
    return float((worker.step - start["step"]) / (now - start["time"]))


def last_failure(directory: RunDirectory) -> str | None:
    """Describe the most recent process failure since the run was last started or resumed, if any."""
    events = _last_lines(directory.path / "events.jsonl", _job_start_time(directory))
    for event in reversed(events):
        if event.get("event") == "failure":
            process_name = f"worker {event['worker']}" if "worker" in event else "the server"
            cause = f"signal {event['signal']}" if "signal" in event else f"exit code {event.get('exit_code')}"
            return f"{process_name} ended with {cause}"
    return None


def _worker_row(rank: int, lines: list[dict[str, Any]], has_process: bool) -> WorkerRow:
    last_line = lines[-1]
    exchange = last_line.get("exchange", {})
    age_s = max(0.0, time.time() - last_line["time"])
    worker = WorkerRow(rank=rank, state="ended", steps=last_line["step"], mass=exchange.get("mass"), last_sign_s=age_s)
    worker.part = exchange.get("part")
    if not has_process:
        return worker
    prev_line = lines[-2] if len(lines) > 1 else last_line
    interval_s = last_line["time"] - prev_line["time"]
    if age_s > max(_MIN_SILENCE_S, _MAX_MISSED_LOG_INTERVALS * interval_s):
        worker.state = "silent"
        return worker
    worker.state = "active"
    # Compute no throughput across a change of process group: a rejoining worker's step counter jumps ahead.
    if interval_s > 0 and exchange.get("groups") == prev_line.get("exchange", {}).get("groups"):
        worker.steps_per_second = max(0, last_line["step"] - prev_line["step"]) / interval_s
        if "sent" in exchange:  # a restart resets this message counter, hence the max(0, ...) below
            worker.messages_per_second = max(0, exchange["sent"] - prev_line["exchange"]["sent"]) / interval_s
    return worker


def _job_start_time(directory: RunDirectory) -> float:
    start_text = directory.read_environment().get("started")
    return datetime.strptime(start_text, "%Y-%m-%dT%H:%M:%S%z").timestamp() if start_text else 0.0


def _last_lines(path: Path, since: float) -> list[dict[str, Any]]:
    """Return the complete records near the end of a JSON-lines file with a timestamp of at least `since`."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            tail = file.read().decode(errors="replace")
    except FileNotFoundError:
        return []
    return [line for line in parse_timestamped_records(tail) if line["time"] >= since]
