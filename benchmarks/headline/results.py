"""The table and the picture of the results."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common import report
from benchmarks.headline.trial import ENGINES
from gosgd.launch.output import load_pyplot

_ROOT = Path(__file__).parents[2]
PAGE, PICTURE = _ROOT / "benchmarks/scripts/README.md", _ROOT / "docs/plots/time_saved.png"
Row = dict[str, Any]
"""A title, the options of `gosgd run`, and the cells of gosgd, torchrun and the rival, as they are stored."""
_COLORS = ("tab:blue", "dimgray", "silver")


def _seconds(cell: dict[str, Any]) -> str:
    return f"{'' if cell['reached'] else '> '}{cell['seconds']:,.0f} s"


def table(rows: Sequence[Row]) -> str:
    """Return the seconds to the loss of torchrun as a Markdown table."""
    lines = []
    for row in rows:
        ours, torchrun, rival = row["cells"]
        title = row["title"] + (f", with `{row['options']}`" if row["options"] else "")
        lines.append([title, _seconds(ours), _seconds(torchrun), f"{_seconds(rival)} ({ENGINES[rival['engine']]})"])
    return report.grid(["four workers", "`gosgd run`", "torchrun", "a script rewritten for the case"], lines)


def filled(page: str, rows: Sequence[Row]) -> str:
    """Return the page with the table."""
    return report.filled(page, lambda _: table(rows))


def draw(rows: Sequence[Row], path: Path) -> None:
    """Draw the jobs of each scenario in a panel of its own, on a linear scale."""
    pyplot = load_pyplot("--page")
    scenarios: dict[str, list[Row]] = {}
    for row in rows:
        scenarios.setdefault(row["cells"][0]["scenario"], []).append(row)
    figure, panels = pyplot.subplots(2, 2, figsize=(9, 3.1), layout="constrained")
    for panel, group in zip(panels.flat, scenarios.values(), strict=False):
        ours = [(row["cells"][0], _COLORS[0], row["options"].rpartition("=")[2]) for row in group]
        rivals = [(cell, color, "") for cell, color in zip(group[0]["cells"][1:], _COLORS[1:], strict=True)]
        for line, (cell, color, options) in enumerate(ours + rivals):
            bar = panel.barh(line, cell["seconds"], color=color)
            name = ENGINES[cell["engine"]] + (f" ({options})" if options else "")
            panel.bar_label(bar, [f"{_seconds(cell)}  {name}"], padding=4, fontsize=9)
        panel.set_title(group[0]["title"], fontsize=10, fontweight="bold", loc="left")
        panel.set(xlim=(0, 2 * max(cell["seconds"] for cell, *_ in ours + rivals)), ylim=(3.5, -0.5))
        panel.set_axis_off()
    figure.suptitle("Time to torchrun's loss (four workers, GPUs simulated by sleeps)", fontsize=10, x=0.005, ha="left")
    figure.savefig(path, dpi=150)
    pyplot.close(figure)
