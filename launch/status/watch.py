"""`gosgd status --watch`: redraws the workers' table until the job ends."""

import time
from collections.abc import Callable

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from gosgd.launch.status.job_status import JobStatus, WorkerRow
from gosgd.launch.status.text import format_heading, format_workers

_REFRESH_INTERVAL_S = 1.0


def watch(read_status: Callable[[], JobStatus]) -> None:
    status, console = read_status(), Console()
    with Live(console=console, auto_refresh=False) as live:
        while True:
            if console.is_interactive:
                live.update(render(status, console), refresh=True)
            else:
                print(*format_heading(status), format_workers(status, status.workers), "", sep="\n", flush=True)
            if status.state in ("finished", "stopped", "failed"):
                return
            time.sleep(_REFRESH_INTERVAL_S)
            status = read_status()


def render(status: JobStatus, console: Console) -> Group:
    """Fit the status into the terminal. Unlike a string, a `Text` is not parsed as markup."""
    lines = list(Text("\n".join([*format_heading(status), ""])).wrap(console, console.width))
    free_rows = max(1, console.height - len(lines) - 3)
    workers = status.workers
    if len(workers) > free_rows:
        workers = sorted(workers, key=_needs_attention, reverse=True)[:free_rows]
    styles = ["bold", *("yellow" if _needs_attention(worker) else "" for worker in workers)]
    for row, style in zip(format_workers(status, workers).splitlines(), styles, strict=True):
        lines.append(Text(row, style, no_wrap=True, overflow="ellipsis"))
    if num_hidden := len(status.workers) - len(workers):
        lines.append(Text(f"and {num_hidden} more; omit --watch to list all workers"))
    return Group(*lines)


def _needs_attention(worker: WorkerRow) -> bool:
    is_stalled = worker.state == "active" and worker.steps_per_second == 0
    return bool(worker.straggler) or is_stalled or worker.state in ("dead", "silent", "unknown")
