"""Plots of where a run's time goes: each worker's totals and traffic, and the timeline of its first steps."""

import numpy as np
from matplotlib.ticker import EngFormatter, MaxNLocator

from gosgd.launch.experiments.report import axes
from gosgd.launch.experiments.report.axes import Axes
from gosgd.launch.experiments.report.run_reader import RunData

_STEPS_SHOWN = 40
_MAX_TICKS = 8
_STYLES = {
    "compute": {"label": "computing", "facecolor": "#4c8cbf"},
    "data": {"label": "loading data", "facecolor": "#59a86c"},
    "exchange": {"label": "waiting", "facecolor": "#cfd4db"},
    "evaluation": {"label": "evaluating", "facecolor": "#9b7bc4"},
    "checkpoint": {"label": "checkpointing", "facecolor": "#d1605e"},
    "other": {"label": "other", "facecolor": "#44505f"},
}
_SEND_STYLE = {"label": "sending", "color": "#e8871e"}


def draw_breakdown(run: RunData, time_ax: Axes, traffic_ax: Axes) -> None:
    """Draw a stacked bar per worker and the traffic matrix. Workers that the summary lacks use their log lines."""
    times: dict[int, dict[str, float]] = {}
    traffic: dict[int, dict[str, int]] = {}
    for rank, lines in run.workers.items():
        for line in lines:
            if "time_breakdown" in line:
                times[rank] = line["time_breakdown"]
                traffic.setdefault(rank, {}).update(line.get("sent_bytes_to", {}))
    times |= {entry["rank"]: entry for entry in run.summary.get("time_breakdown", [])}
    traffic |= {entry["rank"]: entry["sent_bytes_to"] for entry in run.summary.get("traffic", [])}
    num_workers = max(max(times) + 1, run.environment.get("workers", 0))
    starts = np.zeros(len(times))
    for activity, style in _STYLES.items():
        widths = [seconds[activity] for seconds in times.values()]
        time_ax.barh(list(times), widths, height=0.8 if num_workers <= 16 else 1, left=starts, **style)
        starts = starts + widths
    time_ax.set_xlabel(axes.time_label(run))
    _set_worker_axis(time_ax, num_workers, "worker")
    axes.add_side_legend(time_ax)
    if any(any(sent.values()) for sent in traffic.values()):
        _draw_traffic(traffic_ax, traffic, num_workers)


def _draw_traffic(axis: Axes, traffic: dict[int, dict[str, int]], num_workers: int) -> None:
    peers = list(dict.fromkeys([*map(str, range(num_workers)), *(peer for sent in traffic.values() for peer in sent)]))
    matrix = np.full((num_workers, len(peers)), np.nan)
    for rank, sent in traffic.items():
        matrix[rank] = [sent.get(peer, 0) for peer in peers]
    axis.set_facecolor("#8a8f98")  # shows through the rows of missing workers
    image = axis.imshow(matrix, aspect="auto", cmap="Oranges", vmin=0, interpolation="nearest")
    axis.figure.colorbar(image, cax=axis.inset_axes((1.03, 0, 0.04, 1)), format=EngFormatter("B"))
    ticks = [*range(0, num_workers, -(-num_workers // _MAX_TICKS)), *range(num_workers, len(peers))]
    axis.set_xticks(ticks, [peers[index] for index in ticks])
    axis.set_xlabel("receiver")
    _set_worker_axis(axis, num_workers, "sender" if len(traffic) == num_workers else "sender (grey: unknown)")


def draw_timeline(run: RunData, axis: Axes) -> None:
    """Draw one row per worker. Sends get a separate bar, because they can overlap with computation."""
    limit_s, labelled = _time_axis_limit(run), set()
    for rank, activities in run.timelines.items():
        # Earlier releases recorded only `compute` and `send`, so waiting is drawn behind the other activities.
        times = [time for spans in activities.values() for span in spans for time in span]
        spans_by_name = activities | {"exchange": [[min(times), max(times)]]}
        for name in dict.fromkeys(["exchange", *_STYLES, "send"]):
            if x_ranges := [(start, end - start) for start, end in spans_by_name.get(name, [])]:
                y_range = (rank + 0.18, 0.22) if name == "send" else (rank - 0.42, 0.56)
                bars = axis.broken_barh(x_ranges, y_range, lw=0.6, **_STYLES.get(name, _SEND_STYLE))
                if name == "compute" and run.is_simulated and len(run.timelines) <= 16:
                    bars.set_edgecolor("white")  # separates the steps
                if name in labelled:
                    bars.set_label(None)
                labelled.add(name)
    axis.set(xlabel=axes.time_label(run), xlim=(0, limit_s))
    _set_worker_axis(axis, max(run.timelines) + 1, "worker")


def _set_worker_axis(axis: Axes, num_workers: int, label: str) -> None:
    axis.set(ylabel=label, ylim=(num_workers - 0.5, -0.5))
    axis.yaxis.set_major_locator(MaxNLocator(_MAX_TICKS, integer=True, min_n_ticks=1))
    axis.grid(False)


def _time_axis_limit(run: RunData) -> float:
    """Return where to end the time axis, so that it shows about `_STEPS_SHOWN` steps and at least one whole send."""
    timelines = run.timelines.values()
    recorded_s = min(activity["compute"][-1][1] for activity in timelines)
    compute_s = min(sum(end - start for start, end in activity["compute"][:_STEPS_SHOWN]) for activity in timelines)
    first_message_s = min((end for activity in timelines for _, end in activity["send"]), default=0.0)
    if not run.is_simulated:  # steps are not back to back, and the first one is slow
        compute_s = float(np.median([activity["compute"][:_STEPS_SHOWN][-1][1] for activity in timelines]))
    return min(recorded_s, max(compute_s, 1.2 * first_message_s))
