"""Formats a job's status for the terminal."""

from __future__ import annotations

from datetime import timedelta

from gosgd.launch.diagnosis.text import describe_locations
from gosgd.launch.output import number, table
from gosgd.launch.tools.status.job_status import JobStatus, WorkerRow


def format_status(status: JobStatus) -> str:
    """Format the job's state and progress, followed by a table with one row per host and worker."""
    lines = [f"{status.job}: {', '.join([status.state, *_format_progress(status)])}"]
    if status.detail:
        lines.append(status.detail)
    method_columns = ("part",) if status.divides_batches else ("mass", "messages/s")
    header = ("host", "worker", "state", "steps", "steps/s", *method_columns, "last sign")
    rows: list[dict[str, str]] = []
    for host in status.hosts:
        if host.name is not None:
            rows.append({"host": host.name, "state": host.state, "last sign": _format_age(host.last_sign_s)})
        rows += [{"host": "-" if host.name is None else "", **_worker_cells(worker)} for worker in host.workers]
    if rows:
        lines += ["", table([header, *([row.get(column, "") for column in header] for row in rows)], left=3)]
    if status.states:
        lines += ["", *describe_locations(status.states, most=len(status.states))]
    return "\n".join(lines)


def _worker_cells(worker: WorkerRow) -> dict[str, str]:
    return {
        "worker": str(worker.rank),
        "state": worker.state,
        "steps": f"{worker.steps:,}",
        "steps/s": number(worker.steps_per_second, ",.2f"),
        "part": number(worker.part, ",d"),
        "mass": number(worker.mass, ".4f"),
        "messages/s": number(worker.messages_per_second, ",.2f"),
        "last sign": _format_age(worker.last_sign_s),
    }


def _format_progress(status: JobStatus) -> list[str]:
    parts = []
    if status.steps is not None and status.total_steps:
        steps = min(status.steps, status.total_steps)  # asynchronous workers may overshoot by a few steps
        parts.append(f"{steps:,} of {status.total_steps:,} steps ({100 * steps // status.total_steps} %)")
    elif status.steps:
        parts.append(f"{status.steps:,} steps")
    if status.steps_per_second is not None:
        parts.append(f"{status.steps_per_second:,.2f} steps/s")
    if status.remaining_s is not None:
        parts.append(f"{_format_duration(status.remaining_s)} remaining")
    return parts


def _format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else str(timedelta(seconds=round(seconds)))


def _format_age(seconds: float | None) -> str:
    return "-" if seconds is None else f"{_format_duration(seconds)} ago"
