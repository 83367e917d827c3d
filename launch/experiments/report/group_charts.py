"""Plots that compare configurations, each averaged over its seeds: final metrics and learning curves."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import matplotlib
import numpy as np
from matplotlib.lines import Line2D
from matplotlib.ticker import EngFormatter, LogLocator, NullFormatter, PercentFormatter

from gosgd.launch.experiments.report import axes, tables
from gosgd.launch.experiments.report.axes import Axes, Figure
from gosgd.launch.experiments.report.colors import PALETTE_SIZE, group_color
from gosgd.launch.experiments.report.curves import (
    Curve,
    ErrorBand,
    average_curves,
    evaluation_curve,
    metric_curve,
    worker_curve,
)
from gosgd.launch.experiments.report.groups import SeedGroup, evaluation_split
from gosgd.launch.experiments.report.local_models import LOCAL_PREFIX
from gosgd.launch.experiments.report.run_reader import RunData
from gosgd.trainers.data.summary_line import name_list

_CHAR_WIDTH_EM = 0.62
_MARKERS = "os^vDP<>X*"
"""Matplotlib marker styles, one per colour, so that curves remain distinguishable in greyscale print."""
_MAX_MARKERS = 30
_MAX_METRICS = 4
_LOG_TIME_MIN_RATIO = 5
"""The time axis is logarithmic if the longest run takes more than this many times as long as the shortest."""
_FUNCTIONS_OF_LOSS = ("perplexity", "bits_per_byte", "bits_per_token")


class _PlotColumn(NamedTuple):
    """A column of subplots that share an x-axis."""

    field: str  # `Curve` attribute on the x-axis: `steps`, `seconds` or `sent_bytes`
    title: str
    groups: set[int]  # indices of the configurations to plot in this column
    note: str = ""


def _x_axis_columns(groups: Sequence[SeedGroup]) -> list[_PlotColumn]:
    """Return one subplot column per x-axis quantity: steps, simulated time, wall-clock time and bytes sent."""
    all_ids = {group.number for group in groups}
    simulated_ids = {group.number for group in groups if group.is_simulated}
    estimate_note = " (estimated)" if any(run.has_estimated_bytes for group in groups for run in group.runs) else ""
    columns = [
        _PlotColumn("steps", axes.STEPS_LABEL, all_ids),
        _PlotColumn("seconds", axes.SIMULATED_TIME_LABEL, simulated_ids),
        _PlotColumn("seconds", "wall-clock seconds" if simulated_ids else axes.TIME_LABEL, all_ids - simulated_ids),
        _PlotColumn("sent_bytes", "bytes sent per worker", all_ids, estimate_note),
    ]
    return [column for column in columns if column.groups]


class _PlotRow(NamedTuple):
    """A row of subplots for one metric. `bands` holds each configuration's mean and standard deviation over seeds."""

    key: str
    title: str
    bands: dict[int, ErrorBand]
    target: float | None


def plot_overview(groups: Sequence[SeedGroup]) -> Iterator[Figure]:
    """Plot one metric over time: that of the target, or else the first one that has a curve for most groups."""
    rows = [
        *_held_out_rows(groups, "", tables.CONSENSUS_MODEL),
        *_held_out_rows(groups, LOCAL_PREFIX, tables.LOCAL_MODELS),
        *_training_rows(groups),
    ]

    def priority(row: _PlotRow) -> tuple[bool, int]:
        has_curves = any(len(band.mean.values) > 1 for band in row.bands.values())
        return row.target is not None, len(row.bands) * has_curves

    rows = sorted((row for row in rows if row.bands), key=priority, reverse=True)
    return _draw_figures(groups, rows[:1], only_time=True)


def _repeats_loss(groups: Sequence[SeedGroup], key: str) -> bool:
    """Return whether the page omits a metric's plots. It still gets PDF figures."""
    name, target = key.removeprefix("test_").removeprefix(LOCAL_PREFIX), groups[0].runs[0].target
    is_target = target is not None and target.metric.removeprefix(LOCAL_PREFIX) == name
    return name in _FUNCTIONS_OF_LOSS and "loss" in tables.metric_names(groups) and not is_target


def plot_final_results(groups: Sequence[SeedGroup]) -> Iterator[Figure]:
    """Plot each configuration's final metrics, with a dot per seed and a bar for the mean and standard deviation."""
    if columns := [column for column in _final_columns(groups) if not _repeats_loss(groups, column.key)]:
        labels, height = _group_ticks(groups, 50)
        figure, (row,) = axes.subplot_grid(1, len(columns), height, sharey=True)
        for axis, column in zip(row, columns, strict=True):
            _draw_final(axis, groups, labels, column)
        yield figure


def plot_consensus_model(groups: Sequence[SeedGroup]) -> Iterator[Figure]:
    return _draw_figures(groups, _held_out_rows(groups, "", tables.CONSENSUS_MODEL))


def plot_local_models(groups: Sequence[SeedGroup]) -> Iterator[Figure]:
    return _draw_figures(groups, _held_out_rows(groups, LOCAL_PREFIX, tables.LOCAL_MODELS))


def plot_losses(groups: Sequence[SeedGroup]) -> Iterator[Figure]:
    """Draw the training loss and the held-out loss in one panel, in which overfitting shows as a growing gap."""
    rows = _loss_rows(groups)
    for shown_groups in _chunk_groups(groups, rows[:1]):
        figure, ((axis,),) = axes.subplot_grid(1, 1, 3.5)
        _draw_losses(axis, rows, shown_groups)
        axes.add_side_legend(axis)
        _add_legend_below(figure, shown_groups)
        yield figure


def plot_training_metrics(groups: Sequence[SeedGroup]) -> Iterator[Figure]:
    """Plot the training metrics, averaged over workers. For a single run, add a faint line per worker."""
    rows = [row for row in _training_rows(groups) if row.bands and not _repeats_loss(groups, row.key)]
    run, *other_runs = (run for group in groups for run in group.runs)
    for figure in _draw_figures(groups, rows):
        if not other_runs:
            for panels, row in zip(np.reshape(figure.axes, (len(rows), -1)), rows, strict=True):
                _draw_workers(panels, _x_axis_columns(groups), run, row.key)
        yield figure


def plot_consensus_error(groups: Sequence[SeedGroup]) -> Iterator[Figure]:
    """Plot the consensus error at each evaluation, except at step 0, where it is always 0."""
    return _draw_figures(groups, _error_rows(groups))


def single_panels(groups: Sequence[SeedGroup]) -> Iterator[tuple[str, Figure]]:
    """Yield (title, figure) for each subplot, sized for a paper. A subplot with over ten curves is split up."""
    for metric_column in _final_columns(groups):
        labels, height = _group_ticks(groups, 20)
        figure, axis = axes.single_panel(height)
        _draw_final(axis, groups, labels, metric_column)
        yield f"final {metric_column.title}", figure
    rows = _loss_rows(groups)
    for shown_groups in _chunk_groups(groups, rows[:1]):
        figure, axis = axes.single_panel(2.4)
        _draw_losses(axis, rows, shown_groups)
        axis.legend(loc="lower center", bbox_to_anchor=(0.5, 1))
        _add_legend_below(figure, shown_groups)
        yield "losses", figure
    rows = [
        *_held_out_rows(groups, "", tables.CONSENSUS_MODEL),
        *_held_out_rows(groups, LOCAL_PREFIX, tables.LOCAL_MODELS),
    ]
    for row in [*rows, *_training_rows(groups), *_error_rows(groups)]:
        for column in _columns_with_data(groups, [row]):
            for shown_groups in _chunk_groups([group for group in groups if group.number in column.groups], [row]):
                figure, axis = axes.single_panel()
                _draw_row([axis], [column], row, shown_groups)
                _label_column(axis, column, [row])
                _add_legend_below(figure, shown_groups)
                yield f"{row.title} by {column.title}", figure


def draw_over_time(axis: Axes, groups: Sequence[SeedGroup], metric: str) -> None:
    """Draw a held-out metric over time and its legend, in one subplot of the caller's figure."""
    row = _metric_row(groups, f"{evaluation_split(groups)} {metric}", evaluation_curve, f"test_{metric}")
    (column,) = (column for column in _x_axis_columns(groups) if column.field == "seconds")
    _draw_row([axis], [column], row, groups)
    _label_column(axis, column, [row])
    handles = [Line2D([], [], label=_legend_label(group), **_line_style(group.number)) for group in groups]
    axis.legend(handles=handles, loc="upper center", bbox_to_anchor=(0.5, -0.15), ncols=2, fontsize=9, frameon=False)


def _final_columns(groups: Sequence[SeedGroup]) -> list[tables.Column]:
    columns = tables.task_columns(groups, 2) if any(len(group.finished) > 1 for group in groups) else []
    return [column for column in columns if any(tables.metric_values(group, column.key) for group in groups)]


def _group_ticks(groups: Sequence[SeedGroup], width: int) -> tuple[list[str], float]:
    """Return a y-axis tick label for each configuration, and the subplot height in inches that fits all labels."""
    labels = [axes.wrap_label(_legend_label(group), width) for group in groups]
    num_lines = 1 + max(label.count("\n") for label in labels)
    return labels, 0.6 + (0.08 + 0.16 * num_lines) * len(groups)


def _draw_final(axis: Axes, groups: Sequence[SeedGroup], labels: Sequence[str], column: tables.Column) -> None:
    values = [tables.metric_values(group, column.key) for group in groups]
    for group, run_values in zip(groups, values, strict=True):
        mean, std, num_runs = tables.statistic(group, column.key)
        if num_runs:
            color = group_color(group.number)
            axis.plot(run_values, [group.number] * num_runs, "o", color=color, alpha=0.35, markersize=4)
            axis.errorbar(mean, group.number, xerr=std, marker="D", markersize=5, capsize=3, color=color)
    axis.set_xlabel(_wrap_title(column.title))
    axis.locator_params("x", nbins=4)
    if column.key.endswith("accuracy"):
        axis.xaxis.set_major_formatter(PercentFormatter(1.0))
    elif axes.use_log_scale(axis, "x", values):
        axis.xaxis.set_major_formatter("{x:g}")
    axis.set_yticks(range(len(groups)), labels)
    axis.set_ylim(len(groups) - 0.4, -0.6)


def _draw_losses(axis: Axes, rows: Sequence[_PlotRow], shown_groups: Sequence[SeedGroup]) -> None:
    for row, linestyle in zip(rows, ("-", "--"), strict=True):
        _note_limitations(axis, row.key, shown_groups)
        axis.plot([], [], color="#5b6675", label=row.title, linestyle=linestyle)
        for group in shown_groups:
            if band := row.bands.get(group.number):
                steps = band.mean.steps
                axis.plot(steps, band.mean.values, linestyle=linestyle, **_line_style(group.number, len(steps)))
    axis.set(xlabel=axes.STEPS_LABEL, ylabel="loss")
    axes.set_y_scale(axis, "loss", [band.mean.values for row in rows for band in row.bands.values()])


def _line_style(group_index: int, num_points: int = 1) -> dict[str, Any]:
    marker_stride = 1 + num_points // _MAX_MARKERS
    return {
        "color": group_color(group_index),
        "marker": _MARKERS[group_index % PALETTE_SIZE],
        "markersize": 2.5,
        "markevery": marker_stride,
    }


def _wrap_title(title: str) -> str:
    return title.replace(": ", ":\n")


def _held_out_rows(groups: Sequence[SeedGroup], prefix: str, model: str) -> list[_PlotRow]:
    names = dict.fromkeys(["accuracy", "mae", "loss", *tables.metric_names(groups, 2)])
    split = evaluation_split(groups)
    return [_metric_row(groups, f"{model}: {split} {name}", evaluation_curve, f"test_{prefix}{name}") for name in names]


def _loss_rows(groups: Sequence[SeedGroup]) -> list[_PlotRow]:
    return [
        _metric_row(groups, f"{tables.CONSENSUS_MODEL}: {evaluation_split(groups)}", evaluation_curve, "test_loss"),
        _metric_row(groups, f"{tables.LOCAL_MODELS}: training", worker_curve, "loss"),
    ]


def _training_rows(groups: Sequence[SeedGroup]) -> list[_PlotRow]:
    names = tables.training_metric_names(groups)[:_MAX_METRICS]
    return [_metric_row(groups, f"{tables.LOCAL_MODELS}: training {name}", worker_curve, name) for name in names]


def _error_rows(groups: Sequence[SeedGroup]) -> list[_PlotRow]:
    def get_curve(run: RunData, key: str) -> Curve | None:
        return metric_curve(run, [line for line in run.evaluations if line["step"]], key)

    after_row = _metric_row(groups, "consensus error: after the exchange", get_curve, "consensus_error_after_exchange")
    if not any((band.mean.values > 0).any() for band in after_row.bands.values()):
        return [_metric_row(groups, "consensus error", get_curve, "consensus_error")]
    # Also plot the error after communication: before it, the last local step dominates and topologies look alike.
    return [_metric_row(groups, "consensus error: before the exchange", get_curve, "consensus_error"), after_row]


def _metric_row(
    groups: Sequence[SeedGroup], title: str, get_curve: Callable[[RunData, str], Curve | None], key: str
) -> _PlotRow:
    bands = {}
    has_results = any(group.finished for group in groups)
    for group in groups:
        # Leave out diverged runs, whose huge values would squash all other curves.
        runs = [run for run in group.plotted_runs if not (has_results and run.state == "diverged")]
        if curves := [curve for run in runs if (curve := get_curve(run, key)) is not None]:
            bands[group.number] = average_curves(curves, are_complete=bool(group.finished))
    target = groups[0].runs[0].target
    return _PlotRow(key, title, bands, target.value if target and target.key == key else None)


def _draw_figures(groups: Sequence[SeedGroup], rows: Sequence[_PlotRow], only_time: bool = False) -> Iterator[Figure]:
    """Yield figures that each highlight up to ten configurations and show the rest in grey."""
    rows = [row for row in rows if row.bands and not _repeats_loss(groups, row.key)]
    columns = [column for column in _columns_with_data(groups, rows) if column.field == "seconds" or not only_time]
    for shown_groups in _chunk_groups(groups, rows):
        figure, grid = axes.subplot_grid(len(rows), len(columns), 2.4 if only_time else 3.0, sharex="col", sharey="row")
        for panels, row in zip(grid, rows, strict=True):
            _draw_row(panels, columns, row, shown_groups)
        for panels, column in zip(grid.T, columns, strict=True):
            for axis in panels:
                axis.set_visible(not axes.is_empty(axis))
            for lowest_axis in [axis for axis in panels if axis.get_visible()][-1:]:
                lowest_axis.tick_params(labelbottom=True)
                _label_column(lowest_axis, column, rows)
        _add_legend_below(figure, shown_groups)
        yield figure


def _chunk_groups(groups: Sequence[SeedGroup], rows: Sequence[_PlotRow]) -> Iterator[list[SeedGroup]]:
    """Split the configurations to plot into chunks of at most ten, one per figure, so that no colour repeats."""
    groups_with_data = [group for group in groups if any(group.number in row.bands for row in rows)]
    for _, shown_groups in itertools.groupby(groups_with_data, lambda group: group.number // PALETTE_SIZE):
        yield list(shown_groups)


def _columns_with_data(groups: Sequence[SeedGroup], rows: Sequence[_PlotRow]) -> list[_PlotColumn]:
    has_bytes = any((band.mean.sent_bytes > 0).any() for row in rows for band in row.bands.values())
    columns = _x_axis_columns(groups) if has_bytes else _x_axis_columns(groups)[:-1]
    return [column for column in columns if any(column.groups & row.bands.keys() for row in rows)]


def _label_column(axis: Axes, column: _PlotColumn, rows: Sequence[_PlotRow]) -> None:
    axis.set_xlabel(column.title + column.note)
    if column.field == "sent_bytes":
        sent_bytes = [band.mean.sent_bytes for row in rows for band in row.bands.values()]
        if len(column.groups) == 1 or not axes.use_log_scale(axis, "x", sent_bytes):
            axis.locator_params("x", nbins=5)
        axis.xaxis.set_major_formatter(EngFormatter(sep=""))
    elif column.field == "seconds":
        _scale_time(axis, [band.mean for row in rows for number, band in row.bands.items() if number in column.groups])


def _scale_time(axis: Axes, curves: Sequence[Curve]) -> None:
    times = [seconds for curve in curves if len(seconds := curve.seconds[(curve.steps > 0) & (curve.seconds > 0)])]
    durations = [seconds.max() for seconds in times]
    if durations and max(durations) > _LOG_TIME_MIN_RATIO * min(durations):
        start, end = min(seconds.min() for seconds in times), max(durations)
        axis.set_xscale("log", nonpositive="mask")
        axis.set_xlim(start / 1.2, end * 1.2)
        axis.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if end < 100 * start else (1,)))
        axis.xaxis.set_major_formatter("{x:,g}")
        axis.xaxis.set_minor_formatter(NullFormatter())


def _draw_row(
    panels: Sequence[Axes], columns: Sequence[_PlotColumn], row: _PlotRow, shown_groups: Sequence[SeedGroup]
) -> None:
    shown_indices = {group.number for group in shown_groups}
    opacity = min(0.18, 0.7 / len(shown_groups))  # fade the error bands, so that many of them do not hide the curves
    for axis, column in zip(panels, columns, strict=True):
        for group_index, (mean, deviation) in row.bands.items():
            if group_index not in column.groups:
                continue
            x, y = getattr(mean, column.field), mean.values
            if group_index not in shown_indices:
                axis.plot(x, y, color="#dde1e6", linewidth=0.7, zorder=0.5)
                continue
            color = group_color(group_index)
            axis.plot(x, y, **_line_style(group_index, len(x)))
            if deviation is not None and len(x) == 1:
                axis.errorbar(x, y, deviation, color=color, capsize=3)
            elif deviation is not None:
                axis.fill_between(x, y - deviation, y + deviation, color=color, alpha=opacity, linewidth=0)
        if row.target is not None:
            axis.axhline(row.target, color="#5b6675", linestyle=":", linewidth=1)
            axis.text(0.01, row.target, "target", transform=axis.get_yaxis_transform(), va="bottom", fontsize=8)
        for group in shown_groups:
            if column.field == "seconds" and group.number in column.groups:
                for run in group.plotted_runs:
                    axes.mark_failures(axis, run, group_color(group.number))
    _note_limitations(panels[0], row.key, shown_groups)
    panels[0].set_ylabel(_wrap_title(row.title))
    axes.set_y_scale(panels[0], row.title, [band.mean.values for band in row.bands.values()])


def _note_limitations(axis: Axes, key: str, groups: Sequence[SeedGroup]) -> None:
    """Say above a subplot which of its curves cover only some workers or some weights."""
    if key.startswith("consensus_error"):
        note = "estimated from a sample"
        labels = [group.label for group in groups if any(run.has_estimated_error for run in group.plotted_runs)]
    else:
        note = "intermediate points average only some workers"
        labels = [
            group.label
            for group in groups
            if any(key in line for run in group.plotted_runs for line in run.partial_evaluations)
        ]
    if labels:
        axis.set_title(axes.wrap_label(f"{note}: {name_list(labels)}", 48), loc="left", fontsize=7)


def _draw_workers(panels: Sequence[Axes], columns: Sequence[_PlotColumn], run: RunData, key: str) -> None:
    for lines in run.workers.values():
        if (curve := metric_curve(run, lines, key)) is not None:
            for axis, column in zip(panels, columns, strict=False):
                axis.plot(getattr(curve, column.field), curve.values, color=group_color(0), alpha=0.25, linewidth=0.8)


def _add_legend_below(figure: Figure, groups: Sequence[SeedGroup]) -> None:
    max_chars = int(figure.get_figwidth() * 72 / (_CHAR_WIDTH_EM * matplotlib.rcParams["legend.fontsize"]))
    labels = [axes.wrap_label(_legend_label(group), min(60, max_chars - 8)) for group in groups]
    larger: dict[str, Any] = {"markersize": 5}
    handles = [Line2D([], [], **_line_style(group.number) | larger) for group in groups]
    max_label_length = max(len(line) for label in labels for line in label.split("\n"))
    ncols = min(5, max_chars // (max_label_length + 8))
    legend = figure.legend(handles, ["?"] * len(labels), loc="outside lower center", ncols=ncols)
    for text, label in zip(legend.get_texts(), labels, strict=True):
        text.set_text(label)  # matplotlib before 3.10 omits entries whose labels begin with an underscore
    num_lines = sum(label.count("\n") + 1 for label in labels)
    figure.set_figheight(figure.get_figheight() + 0.2 * -(-num_lines // ncols))


def _legend_label(group: SeedGroup) -> str:
    if len(group.finished) == len(group.runs):
        return group.label
    if group.finished:
        return f"{group.label} ({len(group.finished)} of {len(group.runs)} runs)"
    return f"{group.label} ({', '.join(dict.fromkeys(run.state for run in group.plotted_runs))})"
