"""Matplotlib layout, scale and legend helpers for the report. Legends are always placed outside the axes."""

import textwrap
from collections.abc import Iterable
from typing import Any

import matplotlib.figure
import numpy as np
from matplotlib.ticker import NullFormatter, PercentFormatter

from gosgd.launch.experiments.report.run_reader import RunData

Axes = Any
Figure = Any
STEPS_LABEL = "global step"
TIME_LABEL = "seconds of training"
SIMULATED_TIME_LABEL = "simulated seconds"
_FIGURE_WIDTH_INCHES = 11
_PAPER_COLUMN_INCHES = 3.25
_LOG_SCALE_MIN_RATIO = 20
"""An axis is logarithmic if the ratio of its largest to its smallest positive value exceeds this."""
_LEGEND_ROWS = 11
_MAX_TICKS = 6


def subplot_grid(rows: int, columns: int, height: float, **options: Any) -> tuple[Figure, Any]:
    """Return a figure and its grid of axes, shape [rows, columns]. `height` is per row, in inches."""
    figure = matplotlib.figure.Figure(figsize=(_FIGURE_WIDTH_INCHES, 0.5 + rows * height))
    return figure, figure.subplots(rows, columns, squeeze=False, **options)


def single_panel(height: float = 2.1) -> tuple[Figure, Axes]:
    """Return a figure with a single subplot, sized to fit one column of a paper."""
    figure = matplotlib.figure.Figure(figsize=(_PAPER_COLUMN_INCHES, height))
    return figure, figure.subplots()


def wrap_label(text: str, width: int) -> str:
    """Wrap a long label to at most four lines, so that it does not squeeze the subplots."""
    return textwrap.fill(text.encode(errors="backslashreplace").decode(), width, max_lines=4, placeholder="…")


def is_empty(axis: Axes) -> bool:
    """Return whether a subplot has no data. Lines that mark failures or a target do not count."""
    curves = [line.get_xydata() for line in axis.get_lines() if line.get_transform() == axis.transData]
    return not (axis.images or axis.patches or axis.collections or any(np.isfinite(xy).all(1).any() for xy in curves))


def time_label(run: RunData) -> str:
    return SIMULATED_TIME_LABEL if run.is_simulated else TIME_LABEL


def add_side_legend(axis: Axes) -> None:
    if labels := axis.get_legend_handles_labels()[1]:
        axis.legend(loc="upper left", bbox_to_anchor=(1.0, 1.02), ncols=-(-len(labels) // _LEGEND_ROWS))


def mark_failures(axis: Axes, run: RunData, color: str = "#c0392b") -> None:
    """Draw a vertical line at the time of each worker failure."""
    for event in run.events:
        if event["event"] == "failure":
            axis.axvline(run.seconds([event])[0], color=color, alpha=0.35, linewidth=1, zorder=0)


def set_y_scale(axis: Axes, name: str, values: Iterable[Any]) -> None:
    """Set the y-axis scale for a metric: percent for accuracies, logarithmic for a wide range of values."""
    if name.endswith("accuracy"):
        axis.yaxis.set_major_formatter(PercentFormatter(1.0))
    elif use_log_scale(axis, "y", values):
        axis.yaxis.set_major_formatter("{x:g}")


def use_log_scale(axis: Axes, axis_name: str, values: Iterable[Any]) -> bool:
    """Make the x- or y-axis logarithmic if the values span a wide range. Return whether the scale was changed.

    If the values include 0, the scale is symlog, so that no curve disappears.
    """
    all_values = np.concatenate([[], *values])
    positives = all_values[all_values > 0]
    if not len(positives) or (all_values < 0).any() or positives.max() <= _LOG_SCALE_MIN_RATIO * positives.min():
        return False
    set_scale, scaled_axis = (axis.set_xscale, axis.xaxis) if axis_name == "x" else (axis.set_yscale, axis.yaxis)
    upper_limit = 2 * positives.max()
    if (all_values == 0).any():
        powers_of_ten = 10 ** np.arange(np.floor(np.log10(positives.min())), np.log10(upper_limit))
        set_scale("symlog", linthresh=powers_of_ten[0], linscale=len(powers_of_ten) / 5)
        scaled_axis.set_ticks([0, *powers_of_ten[:: -(-len(powers_of_ten) // _MAX_TICKS)]])
        scaled_axis.set_ticks([], minor=True)
        lower_limit = -0.3 * powers_of_ten[0]
    else:
        set_scale("log")
        scaled_axis.set_minor_formatter(NullFormatter())
        lower_limit = positives.min() / 2
    axis.set(**{f"{axis_name}lim": (lower_limit, upper_limit)})
    return True
