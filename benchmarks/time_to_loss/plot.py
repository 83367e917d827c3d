"""The plot of the loss over time, with one panel for each scenario."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.time_to_loss.results import Row
from benchmarks.time_to_loss.tables import label
from benchmarks.time_to_loss.trial import SCENARIOS
from gosgd.launch.output import load_pyplot

_COLORS = {"ddp": "black", "averager": "tab:orange", "diloco": "tab:green", "gosgd": "tab:blue"}
_SHOWN_ABOVE_TARGET = 0.7


def draw(rows: Sequence[Row], path: Path) -> None:
    """Plot the loss above the target for every seed. Of the fixed rates, only those with the most seeds are shown."""
    pyplot = load_pyplot("--plot")
    scenarios = [name for name in SCENARIOS if any(row["scenario"] == name for row in rows)]
    columns = min(2, len(scenarios))
    lines = -(-len(scenarios) // columns)
    size = (5.5 * columns, 3.6 * lines)
    figure, panels = pyplot.subplots(lines, columns, figsize=size, sharey=True, squeeze=False, layout="constrained")
    for panel in panels.flat[len(scenarios) :]:
        panel.remove()
    for panel, scenario in zip(panels.flat, scenarios, strict=False):
        own = [row for row in rows if row["scenario"] == scenario]
        seeds = max((len(row["runs"]) for row in own if row["engine"] == "gosgd"), default=0)
        for row in own:
            if row["engine"] != "gosgd" or len(row["runs"]) == seeds:
                is_fixed_rate = row["options"].get("rho", "auto") != "auto"
                _draw_row(panel, row, label(row), "tab:cyan" if is_fixed_rate else _COLORS[row["engine"]])
        if SCENARIOS[scenario].kills:
            for row in rows:
                if row["scenario"] == "equal" and label(row) == label(own[0]):
                    _draw_row(panel, row, f"{label(row)}, no kills", "tab:gray")
        panel.axhline(0, color="gray", linestyle=":")
        panel.set(title=SCENARIOS[scenario].title, xlabel="seconds", xlim=(0, None), ylim=(-0.1, _SHOWN_ABOVE_TARGET))
        panel.legend(loc="upper right", fontsize="small")
    figure.supylabel("held-out loss above DDP's final loss (nats)", fontsize="medium")
    figure.savefig(path, dpi=110)
    pyplot.close(figure)


def _draw_row(panel: Any, row: Row, name: str, color: str) -> None:
    for index, run in enumerate(row["runs"]):
        _, seconds, losses = zip(*run["curve"], strict=True)
        above_target = [loss - run["target"] for loss in losses]
        panel.plot(seconds, above_target, color=color, linewidth=1.1, label=None if index else name)
        if run["reached"]:
            panel.plot(run["seconds"], 0, "o", color=color, markersize=4)
