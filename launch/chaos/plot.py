"""Plot of `gosgd chaos`: throughput over time, with every fault marked."""

from itertools import pairwise
from pathlib import Path
from typing import Any

from gosgd.launch.chaos.results import JobRecord
from gosgd.launch.output import load_pyplot

_NUM_BINS = 120
_COLORS = {
    "kill": "tab:red",
    "kill_again": "darkred",
    "kill_several": "black",
    "stop": "tab:orange",
    "partition": "tab:purple",
}


def draw(path: Path, undisturbed: JobRecord, disturbed: JobRecord, found: dict[str, Any]) -> None:
    """Draw the steps per second of all workers, without and with faults, and the number of running workers."""
    pyplot = load_pyplot("gosgd chaos")
    figure, (throughput_ax, workers_ax) = pyplot.subplots(
        2, 1, figsize=(11, 6), sharex=True, height_ratios=[3, 1], constrained_layout=True
    )
    for record, color, name in ((undisturbed, "tab:gray", "undisturbed"), (disturbed, "tab:blue", "under faults")):
        throughput_ax.plot(*_binned_throughput(record), color=color, label=name, linewidth=1.4, drawstyle="steps-post")
    labelled_kinds: set[str] = set()
    for event in disturbed.events:
        if (kind := event["event"]) in _COLORS:
            label = None if kind in labelled_kinds else kind.replace("_", " ")
            labelled_kinds.add(kind)
            throughput_ax.axvline(
                event["time"] - disturbed.began, color=_COLORS[kind], alpha=0.5, linewidth=0.9, label=label
            )
    throughput_ax.set_ylim(bottom=0)
    throughput_ax.set_ylabel("local steps per second, all workers")
    throughput_ax.legend(loc="lower left", ncols=4, fontsize="small")
    throughput_ax.set_title(
        f"{found['workers']} workers, {found['killed']} processes killed\n"
        f"{found['kept']:.1%} of fault-free throughput, {found['kept_without_downtime']:.1%} excluding their downtime"
    )
    workers_ax.plot(
        [snapshot.time - disturbed.began for snapshot in disturbed.snapshots],
        [snapshot.up for snapshot in disturbed.snapshots],
        color="tab:blue",
        drawstyle="steps-post",
        linewidth=1.0,
    )
    workers_ax.set_ylim(0, disturbed.workers + 0.5)
    workers_ax.set_ylabel("workers up")
    workers_ax.set_xlabel("seconds")
    workers_ax.set_xlim(0, max(record.snapshots[-1].time - record.began for record in (undisturbed, disturbed)))
    figure.savefig(path, dpi=110)
    pyplot.close(figure)


def _binned_throughput(record: JobRecord) -> tuple[list[float], list[float]]:
    duration_s = record.snapshots[-1].time - record.began
    bin_s = duration_s / _NUM_BINS
    steps = [record.steps_within(bin_s * index) for index in range(_NUM_BINS + 1)]
    return [bin_s * index for index in range(_NUM_BINS)], [
        (after - before) / bin_s for before, after in pairwise(steps)
    ]
