"""The timeline of a simulated run: when each worker computes, waits and sends in its first steps."""

from __future__ import annotations

from matplotlib.ticker import MaxNLocator

from gosgd.launch.report import axes
from gosgd.launch.report.axes import Axes
from gosgd.launch.report.run_reader import RunData

_STEPS_SHOWN = 40
_COMPUTE_COLOR, _WAIT_COLOR, _SEND_COLOR = "#4c8cbf", "#dde1e6", "#e8871e"


def draw_timeline(run: RunData, axis: Axes) -> None:
    """Draw one row per worker. Sends get a separate bar, because they can overlap with computation."""
    for index, (rank, activity) in enumerate(run.timelines.items()):
        end_time = max(end for spans in activity.values() for _, end in spans)
        bars = [
            ("waiting", [[0.0, end_time]], (rank - 0.42, 0.56), _WAIT_COLOR, _WAIT_COLOR),
            ("computing", activity["compute"], (rank - 0.42, 0.56), _COMPUTE_COLOR, "white"),
            ("sending", activity["send"], (rank + 0.18, 0.22), _SEND_COLOR, _SEND_COLOR),
        ]
        for label, spans, y_range, color, edge in bars:
            x_ranges = [(start, end - start) for start, end in spans]
            axis.broken_barh(x_ranges, y_range, facecolor=color, edgecolor=edge, lw=0.6, label=None if index else label)
    axis.set(
        xlabel=axes.SIMULATED_TIME_LABEL,
        ylabel="worker",
        xlim=(0, _time_axis_limit(run)),
        ylim=(max(run.timelines) + 0.6, -0.6),
    )
    axis.yaxis.set_major_locator(MaxNLocator(8, integer=True, min_n_ticks=1))
    axis.grid(False)


def _time_axis_limit(run: RunData) -> float:
    """Return where to end the time axis, so that it shows about `_STEPS_SHOWN` steps and at least one whole send."""
    timelines = run.timelines.values()
    recorded_s = min(activity["compute"][-1][1] for activity in timelines)
    compute_s = min(sum(end - start for start, end in activity["compute"][:_STEPS_SHOWN]) for activity in timelines)
    first_message_s = min((end for activity in timelines for _, end in activity["send"]), default=0.0)
    return min(recorded_s, max(compute_s, 1.2 * first_message_s))
