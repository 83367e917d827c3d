"""Turns a finished sweep into a stored result and a plot."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.time_to_loss.pages import PAGE, filled_page  # noqa: F401 (released here)
from gosgd.launch.output import load_pyplot
from gosgd.launch.report import tables
from gosgd.launch.report.curves import average_curves, evaluation_curve
from gosgd.launch.report.groups import SeedGroup
from gosgd.launch.report.run_reader import RunData

_METRICS = ("simulated_seconds_to_target", "loss", "simulated_seconds", "sent_bytes_per_worker", "deviations")


def _unsearched(run: RunData) -> dict[str, Any]:
    """Return the settings that a test run shares with its tuning trials."""
    searched = ("exchange.", "optimizer.lr", "seed", "data.held_out", "run.dir", "run.checkpoint_every")
    return {key: value for key, value in run.config.items() if key == "exchange.method" or not key.startswith(searched)}


def record(group: SeedGroup, trials: Sequence[RunData]) -> dict[str, Any]:
    """Return a variant's tuned values, its test runs, their mean learning curve, and all trials of its method."""
    first = group.runs[0]
    own_trials = [run for run in trials if _unsearched(run) == _unsearched(first)]
    exchange_keys = [key for key in first.config if key.startswith("exchange.")]
    varied = [key for key in exchange_keys if any(run.config.get(key) != first.config[key] for run in own_trials)]

    def results(run: RunData, keys: Sequence[str]) -> dict[str, Any]:
        values = tables.run_results(run)
        return {key: run.config.get(key) for key in keys} | {key: values.get(key) for key in _METRICS}

    curves = [curve for run in group.runs if (curve := evaluation_curve(run, "test_loss"))]
    mean = average_curves(curves, are_complete=True).mean
    return {
        "method": first.variant,
        "tuned": first.tuning.values,
        "at_grid_edge": first.tuning.edges,
        "runs": [results(run, ["seed", *first.tuning.values]) for run in group.runs],
        "trials": [results(run, ["seed", "optimizer.lr", *varied]) for run in own_trials],
        "curve": {"seconds": mean.seconds.round(1).tolist(), "loss": mean.values.round(3).tolist()},
    }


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
