"""Results of runs as one self-contained HTML page (`gosgd report`).

The page includes its plots, has no scripts, and its content policy forbids external content.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from gosgd.configs.support.errors import UserError
from gosgd.launch.errors import DONE
from gosgd.launch.output import figure_format, fill_template, load_pyplot, number, write_here
from gosgd.launch.tools.report.run_reader import Line, RunData, differences, read_all
from gosgd.trainers.data.summary_line import counted

_COLUMNS = (
    ("workers", "workers", "d"),
    ("steps", "steps/worker", ",d"),
    ("samples_per_second", "samples/s", ",.0f"),
    ("seconds", "seconds", ",.1f"),
    ("consensus_error", "consensus error", ".3g"),
    ("mass_lost", "mass lost", ".4g"),
)
_CAUSES = (("signal", "signal"), ("exit code", "exit_code"))


def run(paths: Sequence[Path], out: Path | None) -> int:
    """Write the page and its plots; print their paths.

    Raises:
        UserError: a path is not a run directory, the page cannot be written, or matplotlib is missing.
    """
    runs = read_all(paths)
    page = paths[0] / "report.html" if out is None else out
    if page.suffix != ".html":
        raise UserError(f"--out: got {page}, expected a name that ends in .html")
    if not page.parent.is_dir():
        raise UserError(f"--out: got {page}, whose folder does not exist; create it first")
    load_pyplot("gosgd report")
    from gosgd.launch.tools.report.charts import pictures

    made = list(pictures(runs))
    try:
        for name, png in made:
            write_here(page.with_name(f"{page.stem}-{name}.png"), png)
        write_here(page, render(runs, made).encode())
    except OSError as error:
        raise UserError(f"--out: got {page}, which cannot be written: {error.strerror}") from None
    print(f"{page} (and {len(made)} pictures beside it)")
    return DONE


def render(runs: Sequence[RunData], pictures: Iterable[tuple[str, bytes]]) -> str:
    """The page as HTML, with the names and contents of PNG files."""
    return fill_template(
        Path(__file__).with_name("page.html"),
        runs=runs,
        summary="; ".join(dict.fromkeys(map(_summary, runs))),
        results=_results(runs),
        differences=[[key, *values] for key, values in differences(runs).items()],
        pictures={name: base64.b64encode(png).decode() for name, png in pictures},
        events=[_event(run, event) for run in runs for event in run.events],
        shown=lambda value: value if isinstance(value, str) else json.dumps(value),
    )


def _summary(run: RunData) -> str:
    workers = counted(run.environment.get("workers", len(run.workers)), "worker")
    if "script.path" in run.config:
        return f"{run.method} with {workers}, script {run.config['script.path']}"
    return f"{run.method} with {workers}, {run.config.get('model.name')} on {run.config.get('data.name')}"


def _results(runs: Sequence[RunData]) -> list[list[str]]:
    """Header and rows of the table of final models."""
    names = dict.fromkeys(name for run in runs for name in run.figures)
    figures = [(name, name.replace("_", " "), figure_format(name)) for name in names]
    columns = [*_COLUMNS[:2], *figures, *_COLUMNS[2:]]
    rows = [["run", "method", *(title for _, title, _ in columns), "failures"]]
    for run in runs:
        # The summary counts from the start of its writer, which may be a restarted process.
        measured = {"seconds": run.elapsed, "samples_per_second": run.samples_per_second}
        summary = _latest(run) | run.summary | run.figures | measured
        state = "" if run.summary else " (not ended)"
        for name in ("interrupted", "diverged"):
            state = f" ({name})" if summary.get(name) else state
        cells = [number(summary.get(key), form) for key, _, form in columns]
        failures = sum(event["event"] == "failure" for event in run.events)
        rows.append([run.name + state, run.method, *cells, str(failures)])
    return rows


def _latest(run: RunData) -> dict[str, Any]:
    """Results of a run that has not ended."""
    newest = run.evaluations[-1] if run.evaluations else {}
    return {
        "workers": run.environment.get("workers"),
        "steps": max(lines[-1].get("job_step", 0) for lines in run.workers.values()),
        "consensus_error": newest.get("consensus_error"),
        "mass_lost": (newest.get("ledger") or {}).get("lost"),
    }


def _event(run: RunData, event: Line) -> list[str]:
    """Row of the table of events."""
    process = f"worker {event['worker']}" if "worker" in event else "server"
    cause = "".join(f"{name} {event[key]}" for name, key in _CAUSES if key in event)
    kind, attempt = event["event"].replace("_", " "), str(event.get("attempt", ""))
    return [run.name, f"{event['time'] - run.began:.1f}", process, kind, cause, attempt]
