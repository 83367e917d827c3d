"""Formats a job's status for the terminal."""

from gosgd.launch.diagnosis.text import describe_locations
from gosgd.launch.output import metric_format, number, printable, table
from gosgd.launch.status.job_status import JobStatus, WorkerRow
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration

_MAX_METRIC_NAME_LENGTH = 14


def format_status(status: JobStatus) -> str:
    """Format the job's state and progress, a table of its hosts and workers, and a table of their logged metrics."""
    lines = format_heading(status)
    method_columns = ["part"] if status.divides_batches else ["mass", "messages/s"]
    if status.simulated_seconds is not None:  # messages are counted in wall-clock time
        method_columns = method_columns[:1]
    header = ("host", "worker", "state", "steps", "steps/s", *method_columns, "last sign")
    rows: list[dict[str, str]] = []
    for host in status.hosts:
        if host.name is not None:
            rows.append({"host": printable(host.name), "state": host.state, "last sign": _format_age(host.last_sign_s)})
        rows += [{"host": "-" if host.name is None else "", **_worker_cells(worker, status)} for worker in host.workers]
    if rows:
        lines += ["", table([header, *([row.get(column, "") for column in header] for row in rows)], left=3)]
    if workers := [worker for worker in status.workers if worker.metrics or worker.straggler is not None]:
        lines += ["", format_workers(status, workers, columns=("worker", "state"))]
    if status.states:
        lines += ["", *describe_locations(status.states, most=len(status.states))]
    return "\n".join(lines)


def format_heading(status: JobStatus) -> list[str]:
    lines = [f"{printable(status.job)}: {', '.join([status.state, *_format_progress(status)])}"]
    if status.detail:
        lines.append(printable(status.detail))
    if status.simulated_seconds is not None:
        lines.append(f"Rates are in simulated time, of which {status.simulated_seconds:,.2f} s have passed.")
    return lines


def format_workers(
    status: JobStatus, workers: list[WorkerRow], columns: tuple[str, ...] = ("worker", "state", "steps", "steps/s")
) -> str:
    """Format `columns`, the loss or else the first logged metric, waiting and traffic, for an 80-column terminal."""
    metric = next((name for worker in workers for name in worker.metrics), "loss")
    rows = [[*columns, printable(metric)[:_MAX_METRIC_NAME_LENGTH], "waiting", "sent", "sent/s"]]
    for worker in workers:
        cells = _worker_cells(worker, status)
        if worker.straggler and worker.state in ("active", "ended"):
            cells["state"] = "straggler"
        value = worker.metrics.get(metric)
        quality = "not finite" if value is None and metric in worker.metrics else number(value, metric_format(metric))
        traffic = ["-" if count is None else size(count) for count in (worker.sent_bytes, worker.sent_bytes_per_second)]
        rows.append([*(cells[column] for column in columns), quality, number(worker.waiting_share, ".0%"), *traffic])
    return table(rows, left=2)


def _worker_cells(worker: WorkerRow, status: JobStatus) -> dict[str, str]:
    speed = worker.steps_per_second if status.simulated_seconds is None else worker.steps_per_simulated_second
    return {
        "worker": str(worker.rank),
        "state": worker.state,
        "steps": f"{worker.steps:,}",
        "steps/s": number(speed, ",.2f"),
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
    is_simulated = status.simulated_seconds is not None
    if status.steps_per_second is not None and not is_simulated:
        parts.append(f"{status.steps_per_second:,.2f} steps/s")
    if status.remaining_s is not None:
        parts.append(f"{format_duration(round(status.remaining_s))} remaining{' in real time' if is_simulated else ''}")
    return parts


def _format_age(seconds: float | None) -> str:
    return "-" if seconds is None else f"{format_duration(round(seconds))} ago"
