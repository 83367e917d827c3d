"""Per-worker plots. Each chart draws one run into a row of subplots."""

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import matplotlib
import numpy as np
from matplotlib.ticker import MaxNLocator, PercentFormatter

from gosgd.launch.experiments.report import axes
from gosgd.launch.experiments.report.axes import Axes, Figure
from gosgd.launch.experiments.report.curves import evaluation_curve, metric_curve
from gosgd.launch.experiments.report.groups import SeedGroup
from gosgd.launch.experiments.report.run_reader import MetricsLine, RunData, get_metric
from gosgd.launch.experiments.report.timeline_chart import draw_breakdown, draw_timeline
from gosgd.trainers.run_files.worker_records import pace_between

_MAX_RUNS = 6
_MAX_LABELS = 20
"""Maximum number of workers labelled in a legend, or of classes labelled on an axis."""
_EVENT_STYLES = {
    "failure": ("x", "#c0392b"),
    "restart": ("^", "#1e8449"),
    "restart_all": ("^", "#1e8449"),
    "leave": ("s", "#555"),
}


class WorkerChart(NamedTuple):
    """A chart with one row of subplots for each run that logged the required data."""

    draw: Callable[..., None]
    has_data: Callable[[RunData], object]
    columns: int = 1
    inches_per_worker: float = 0.0

    def figures(self, groups: Sequence[SeedGroup]) -> list[Figure]:
        """Draw one subplot row per run, up to `_MAX_RUNS`. With more runs, show only one seed per configuration."""
        runs_by_group = [[run for run in group.runs if self.has_data(run)] for group in groups]
        runs = [run for group_runs in runs_by_group for run in group_runs]
        if not runs:
            return []
        shown_runs = (
            runs
            if len(runs) <= _MAX_RUNS
            else [group_runs[0] for group_runs in runs_by_group if group_runs][:_MAX_RUNS]
        )
        height = min(9, max(2.7, *(self.inches_per_worker * len(run.workers) for run in shown_runs)))
        figure, grid = axes.subplot_grid(len(shown_runs), self.columns, height)
        if len(shown_runs) < len(runs):
            figure.suptitle(f"{len(shown_runs)} of {len(runs)} runs; gosgd report RUN_DIR shows any other", fontsize=10)
        # Any number of subplots must fill a row. With more columns than that needs, wide legends collapse the layout.
        grid_columns = math.lcm(*range(1, self.columns + 1))
        layout = figure.add_gridspec(len(shown_runs), grid_columns)
        for row, (panels, run) in enumerate(zip(grid, shown_runs, strict=True)):
            self.draw(run, *panels)
            for axis in filter(axes.is_empty, panels):
                axis.remove()
            if panels := [axis for axis in panels if axis in figure.axes]:
                width = grid_columns // len(panels)
                for index, axis in enumerate(panels):
                    axis.set_subplotspec(layout[row, index * width : (index + 1) * width])
                panels[0].set_title(axes.wrap_label(run.name, 100), loc="left")
                axes.add_side_legend(panels[-1])
        return [figure] if figure.axes else []


def _draw_data_shards(run: RunData, class_ax: Axes, fraction_ax: Axes) -> None:
    shards = run.shards["shards"]
    _draw_classes(class_ax, [shard.get("classes") or [] for shard in shards], run.shards.get("class_names", []))
    shard_sizes = np.array([shard.get("samples") for shard in shards], float)
    if not np.isnan(shard_sizes).any():
        fraction_ax.bar(
            np.arange(len(shards)) - 0.2, shard_sizes / shard_sizes.sum(), 0.4, color="#b4bcc6", label="of the samples"
        )
    if step_fractions := next(
        (line["step_shares"] for line in reversed(run.evaluations) if line.get("step_shares")), None
    ):
        fraction_ax.bar(
            np.arange(len(step_fractions)) + 0.2, step_fractions, 0.4, color="#44505f", label="of the steps"
        )
    fraction_ax.set_ylabel("share")
    fraction_ax.yaxis.set_major_formatter(PercentFormatter(1.0))
    for axis in (class_ax, fraction_ax):
        axis.set(xlabel="worker", xlim=(-0.5, len(shards) - 0.5))
        axis.xaxis.set_major_locator(MaxNLocator(10, integer=True, min_n_ticks=1))


def _draw_classes(axis: Axes, counts: Sequence[Sequence[int]], names: Sequence[str]) -> None:
    num_classes = max(map(len, counts))
    if not num_classes:
        return
    count_matrix = np.full((num_classes, len(counts)), np.nan)
    for rank, class_counts in enumerate(counts):
        count_matrix[: len(class_counts), rank] = class_counts
    image = axis.imshow(count_matrix, aspect="auto", cmap="Blues", vmin=0, interpolation="nearest")
    axis.figure.colorbar(image, label="samples")
    axis.grid(False)
    axis.set_ylabel("class")
    if num_classes <= _MAX_LABELS:
        labels = names if len(names) == num_classes else range(num_classes)
        axis.set_yticks(range(num_classes), [axes.wrap_label(str(label)[:20], 20) for label in labels], fontsize=8)


def _local_metric(run: RunData) -> str:
    return next((name for name in ("accuracy", "loss", *run.figures) if _has_metric(f"test_{name}")(run)), "")


def _draw_local_models(run: RunData, axis: Axes) -> None:
    metric = _local_metric(run)
    for rank, lines in run.workers.items():
        if run.is_simulated:  # a straggler logs the result long after its evaluation
            lines = [line | {"job_step": line.get("eval_step", line["job_step"])} for line in lines]
        if curve := metric_curve(run, lines, f"test_{metric}"):
            axis.plot(curve.steps, curve.values, linewidth=1, **_worker_style(run, rank))
    if curve := evaluation_curve(run, f"test_{metric}"):
        axis.plot(curve.steps, curve.values, color="black", linewidth=2.2, label="consensus")
    axis.set(xlabel=axes.STEPS_LABEL, ylabel=f"{run.split} {metric}")
    axes.set_y_scale(axis, metric, [line.get_ydata() for line in axis.get_lines()])


def _draw_load_balancing(run: RunData, batch_ax: Axes, speed_ax: Axes) -> None:
    _draw_batch_sizes(batch_ax, run)
    _set_time_axis(batch_ax, run, "samples per step")
    _plot_workers(speed_ax, run, "exchange.speed")
    _set_time_axis(speed_ax, run, "samples/s while computing")
    speed_ax.set_ylim(bottom=0)


def _draw_batch_sizes(axis: Axes, run: RunData) -> None:
    """Draw the workers' local batch sizes as a stacked area plot. A worker that did not log a step counts as 0."""
    by_step: dict[int, dict[int, MetricsLine]] = defaultdict(dict)
    for rank, lines in run.workers.items():
        for line in lines:
            if get_metric(line, "exchange.part") is not None:
                by_step[line["step"]][rank] = line
    # Plot only the regular logging steps. An exiting worker also logs in between, when no other worker has a record.
    regular_steps = [lines for step, lines in by_step.items() if step % run.config.get("run.log_every", 1) == 0]
    shown_steps = sorted(regular_steps or by_step.values(), key=lambda lines: min(run.seconds(lines.values())))
    times = [0.0, *(min(run.seconds(lines.values())) for lines in shown_steps)]
    batch_sizes = [
        [lines[rank]["exchange"]["part"] if rank in lines else 0 for lines in [shown_steps[0], *shown_steps]]
        for rank in run.workers
    ]
    axis.stackplot(
        times, batch_sizes, colors=[_worker_style(run, rank)["color"] for rank in run.workers], alpha=0.7, step="pre"
    )


def _draw_mass(run: RunData, axis: Axes) -> None:
    _plot_workers(axis, run, "exchange.mass")
    for key, style, label in (("ledger.in_flight", "k:", "in flight"), ("ledger.lost", "r-", "lost")):
        if lines := [line for line in run.evaluations if get_metric(line, key)]:
            axis.plot(run.seconds(lines), [get_metric(line, key) for line in lines], style, label=label)
    _set_time_axis(axis, run, "mass")


def _draw_message_rate(run: RunData, axis: Axes) -> None:
    _plot_workers(axis, run, "exchange.rho")
    _plot_workers(axis, run, "exchange.rho_between_hosts", alpha=0.3, label=None)
    axis.set_ylim(0, 1.1 * axis.get_ylim()[1])
    _set_time_axis(axis, run, "messages per step")


def _draw_period(run: RunData, axis: Axes) -> None:
    _plot_workers(axis, run, "exchange.period")
    axis.set_ylim(0, 1.1 * axis.get_ylim()[1])
    _set_time_axis(axis, run, "period (steps)")


def _draw_staleness(run: RunData, axis: Axes) -> None:
    _plot_workers(axis, run, "exchange.staleness_mean")
    _plot_workers(axis, run, "exchange.staleness_max", alpha=0.3, label=None)
    _set_time_axis(axis, run, "staleness (steps)")


def _draw_pace(run: RunData, speed_ax: Axes, work_ax: Axes, wait_ax: Axes, exchange_ax: Axes) -> None:
    for rank, all_lines in run.workers.items():
        # An evaluation's additional line may follow another one so closely that the interval has no step.
        lines = [next(same_step) for _, same_step in itertools.groupby(all_lines, lambda line: line["step"])]
        speeds, work_s, waiting_shares, _ = np.array(list(map(pace_between, [None, *lines], lines)), float).T
        for axis, values in ((speed_ax, speeds), (work_ax, 1e3 * work_s), (wait_ax, waiting_shares)):
            is_known = np.isfinite(values)
            axis.plot(np.array(run.seconds(lines))[is_known], values[is_known], **_worker_style(run, rank))
    for axis, label in ((speed_ax, "steps/s"), (work_ax, "own work per step (ms)"), (wait_ax, "time spent waiting")):
        axis.set_ylim(0, 1.1 * axis.get_ylim()[1])
        _set_time_axis(axis, run, label)
    wait_ax.set_ylim(-0.03, 1.03)
    wait_ax.yaxis.set_major_formatter(PercentFormatter(1.0))
    if not run.is_simulated:  # it is measured in wall-clock time
        _plot_workers(exchange_ax, run, "exchange.longest_ms")
    axes.set_y_scale(exchange_ax, "time", [line.get_ydata() for line in exchange_ax.get_lines()])
    _set_time_axis(exchange_ax, run, "longest exchange (ms)")


def _draw_faults(run: RunData, axis: Axes) -> None:
    for rank, lines in run.workers.items():
        axis.plot(run.seconds(lines), [rank] * len(lines), "|", color="#9aa5b1", markersize=7)
    for kind, (marker, color) in _EVENT_STYLES.items():
        if events := [event for event in run.events if event["event"] == kind]:
            event_ranks = [event.get("worker", -1) for event in events]
            axis.plot(run.seconds(events), event_ranks, marker, color=color, markersize=8, label=kind.replace("_", " "))
    ranks = sorted({event.get("worker", -1) for event in run.events} | {*run.workers})
    axis.set_yticks(ranks, ["server" if rank < 0 else f"worker {rank}" for rank in ranks])
    axis.set_ylim(max(ranks) + 0.6, min(ranks) - 0.6)
    _set_time_axis(axis, run, "")


def _set_time_axis(axis: Axes, run: RunData, label: str) -> None:
    axis.set(xlabel=axes.time_label(run), ylabel=label)
    axes.mark_failures(axis, run)


def _worker_style(run: RunData, rank: int) -> dict[str, Any]:
    """Return the `color` and `label` arguments for a worker's line. With many workers, only some get a label."""
    index, num_workers = list(run.workers).index(rank), len(run.workers)
    palette = matplotlib.colormaps["Dark2"]
    color = palette(index) if num_workers <= palette.N else matplotlib.colormaps["turbo"]((index + 1) / num_workers)
    in_legend = index % math.ceil(num_workers / _MAX_LABELS) == 0 or rank in run.summary.get("stragglers", [])
    return {"color": color, "label": f"worker {rank}" if in_legend else None}


def _plot_workers(axis: Axes, run: RunData, key: str, **style: Any) -> None:
    """Plot the metric `key` over time, with one line per worker."""
    for rank, lines in run.workers.items():
        records = [line for line in lines if get_metric(line, key) is not None]
        axis.plot(run.seconds(records), [get_metric(line, key) for line in records], **_worker_style(run, rank) | style)


def _has_metric(key: str) -> Callable[[RunData], bool]:
    """Return a predicate that checks whether any worker of a run logged `key`."""
    return lambda run: any(get_metric(line, key) is not None for line in run.worker_lines)


CHARTS = {
    "time-breakdown": WorkerChart(draw_breakdown, _has_metric("time_breakdown"), columns=2),
    "timeline": WorkerChart(draw_timeline, lambda run: run.timelines, inches_per_worker=0.11),
    "shards": WorkerChart(_draw_data_shards, lambda run: run.shards.get("shards"), columns=2),
    "own-models": WorkerChart(_draw_local_models, _local_metric),
    "split": WorkerChart(_draw_load_balancing, _has_metric("exchange.part"), columns=2),
    "mass": WorkerChart(_draw_mass, _has_metric("exchange.mass")),
    "rate": WorkerChart(_draw_message_rate, _has_metric("exchange.rho")),
    "period": WorkerChart(_draw_period, _has_metric("exchange.period")),
    "staleness": WorkerChart(_draw_staleness, _has_metric("exchange.staleness_mean")),
    "pace": WorkerChart(_draw_pace, lambda run: run.workers, columns=4),
    "faults": WorkerChart(_draw_faults, lambda run: run.events),
}
