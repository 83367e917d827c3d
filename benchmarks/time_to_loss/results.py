"""Turns a finished sweep into the stored result, and into the table and the plot of the manual."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common import report
from benchmarks.papers.result_pages import spread
from benchmarks.simulation.time_to_accuracy import mean_and_deviation, tuned_values
from gosgd.launch.output import load_pyplot
from gosgd.launch.report import tables
from gosgd.launch.report.groups import SeedGroup
from gosgd.launch.report.run_reader import RunData

PAGE = Path(__file__).parents[2] / "docs/results/language_model.md"
_TIME = "simulated_seconds_to_target"
_METRICS = (_TIME, "loss", "simulated_seconds", "sent_bytes_per_worker", "deviations")


def record(group: SeedGroup, trials: Sequence[RunData]) -> dict[str, Any]:
    """Return a variant's tuned values, and the results of its test runs and tuning trials."""
    first = group.runs[0]
    tuned = first.tuning.values

    def results(run: RunData) -> dict[str, Any]:
        metrics = tables.run_results(run)
        return {key: run.config[key] for key in ("seed", *tuned)} | {key: metrics.get(key) for key in _METRICS}

    return {
        "method": first.variant,
        "tuned": tuned,
        "at_grid_edge": first.tuning.edges,
        "runs": [results(run) for run in group.runs],
        "trials": [results(trial) for trial in trials if trial.variant == first.variant],
    }


def filled_page(records: Sequence[dict[str, Any]]) -> str:
    """Return the manual's page with the table of these records."""
    header = ["method", "seconds to target", "final test loss", "seconds for all steps", "tuned values"]
    return report.filled(PAGE.read_text(), lambda _: report.grid(header, map(_row, records)))


def _row(variant: dict[str, Any]) -> list[str]:
    runs = variant["runs"]
    times = [run[_TIME] for run in runs if isinstance(run[_TIME], float)]
    seconds = mean_and_deviation(times, len(runs), digits=0)
    tuned = tuned_values(variant["tuned"], variant["at_grid_edge"])
    duration = statistics.fmean(run["simulated_seconds"] for run in runs)
    loss = spread([run["loss"] for run in runs], digits=3)
    return [variant["method"], seconds, loss, f"{duration:.0f}", tuned]


def save_plot(groups: Sequence[SeedGroup], path: Path) -> None:
    """Save the sweep's plot of the test loss over time, cropped because DDP's duration would hide all other curves."""
    from gosgd.launch.report.group_charts import single_panels  # needs matplotlib

    summaries = [run.summary for group in groups for run in group.runs]
    losses = [summary["loss"] for summary in summaries]
    if target := groups[0].runs[0].target:
        losses.append(target.value)
    typical_s = statistics.median(summary["simulated_seconds"] for summary in summaries)
    with load_pyplot("--plot").rc_context({"legend.fontsize": 9, "figure.constrained_layout.use": True}):
        figures = [figure for title, figure in single_panels(groups) if "test loss by simulated seconds" in title]
    for number, figure in enumerate(figures, 1):  # a figure has at most ten curves
        figure.axes[0].set(xlim=(0, 1.4 * typical_s), ylim=(min(losses) - 0.05, max(losses) + 0.4))
        figure.set_size_inches(7, 6)
        figure.savefig(path if number == 1 else path.with_stem(f"{path.stem}-{number}"), dpi=100)
