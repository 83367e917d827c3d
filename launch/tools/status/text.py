"""The status of a job as text."""

from __future__ import annotations

from datetime import timedelta

from gosgd.launch.output import number, table
from gosgd.launch.tools.status.job_status import JobStatus

_HEADER = ("host", "worker", "state", "steps", "steps/s", "mass", "messages/s", "last sign")


def format_status(status: JobStatus) -> str:
    """Return a line about the job, its detail, and a table with a row for each host and each worker."""
    lines = [f"{status.job}: {', '.join([status.state, *_progress(status)])}"]
    if status.detail:
        lines.append(status.detail)
    rows: list[tuple[str, ...]] = []
    for host in status.hosts:
        if host.name is not None:
            rows.append((host.name, "", host.state, "", "", "", "", _age(host.last_sign_s)))
        for worker in host.workers:
            figures = (
                f"{worker.steps:,}",
                number(worker.steps_per_second, ",.2f"),
                number(worker.mass, ".4f"),
                number(worker.messages_per_second, ",.2f"),
            )
            name = "-" if host.name is None else ""
            rows.append((name, str(worker.rank), worker.state, *figures, _age(worker.last_sign_s)))
    if rows:
        lines += ["", table([_HEADER, *rows], left=3)]
    return "\n".join(lines)


def _progress(status: JobStatus) -> list[str]:
    parts = []
    if status.steps is not None and status.total_steps:
        steps = min(status.steps, status.total_steps)  # workers that never wait make a few steps too many
        parts.append(f"{steps:,} of {status.total_steps:,} steps ({100 * steps // status.total_steps} %)")
    elif status.steps:
        parts.append(f"{status.steps:,} steps")
    if status.steps_per_second is not None:
        parts.append(f"{status.steps_per_second:,.2f} steps/s")
    if status.remaining_s is not None:
        parts.append(f"{_duration(status.remaining_s)} remaining")
    return parts


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else str(timedelta(seconds=round(seconds)))


def _age(seconds: float | None) -> str:
    return "-" if seconds is None else f"{_duration(seconds)} ago"
