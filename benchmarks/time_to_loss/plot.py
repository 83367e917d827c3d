"""The plot of all times."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from benchmarks.time_to_loss.search import Row
from benchmarks.time_to_loss.tables import OPTIMIZERS, seconds, select
from benchmarks.time_to_loss.trial import ENGINES, OWN_ENGINES, SCENARIOS
from gosgd.launch.output import load_pyplot


def draw(rows: Sequence[Row], path: Path) -> None:
    """Draw a bar for each engine in each scenario. Those that have missed the target are hatched."""
    pyplot = load_pyplot("--plot")
    figure, panel = pyplot.subplots(layout="constrained")
    names: list[str] = []
    titles = []
    for (scenario, optimizer), group in groupby(select(rows, table="times"), itemgetter("scenario", "optimizer")):
        titles.append(len(names))
        names.append(f"{SCENARIOS[scenario].title}, {OPTIMIZERS[optimizer]}")
        for row in group:
            color = "tab:blue" if row["engine"] in OWN_ENGINES else "darkgray"
            hatch = "" if row["reached"] else "///"
            bar = panel.barh(len(names), row["seconds"], color=color, edgecolor="white", hatch=hatch)
            panel.bar_label(bar, [seconds(row)], padding=3, fontsize="small")
            names.append(ENGINES[row["engine"]])
    panel.set_yticks(range(len(names)), names, fontsize="small")
    for line in titles:
        panel.get_yticklabels()[line].set_fontweight("bold")
    panel.set(xlabel="seconds to DDP's loss (logarithmic)", xscale="log", ylim=(len(names), -1))
    panel.margins(x=0.15)
    panel.tick_params(left=False)
    figure.set_size_inches(9, 1 + 0.22 * len(names))
    figure.savefig(path, dpi=100)
    pyplot.close(figure)
