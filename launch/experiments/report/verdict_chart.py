"""The figure of `gosgd compare`: who wins at equal time, and how long the baselines need for the winner's score.

It shows final scores, not learning curves. A run's learning rate decays towards its own end, so a point in the middle
of a long run is worse than the end of a shorter one.
"""

from typing import Any

import matplotlib.figure
from matplotlib.ticker import LogLocator, NullFormatter, PercentFormatter

from gosgd.launch.experiments.report.axes import Axes, Figure
from gosgd.launch.experiments.report.verdict import ComparisonVerdict, VerdictRow, format_range
from gosgd.launch.output import metric_format, number
from gosgd.utils.durations import format_duration

_WINNER, _BASELINE, _OTHER = "#0072b2", "#d55e00", "#6b7480"
_LOG_TIME_MIN_RATIO = 5


def plot_verdict(verdict: ComparisonVerdict) -> Figure:
    """Draw the ranking and, beside it, the longer runs of the baselines if there are any."""
    num_panels = 2 if verdict.longer_rows else 1
    figure = matplotlib.figure.Figure(figsize=(11, max(3.2, 1.2 + 0.3 * len(verdict.rows))))
    panels = figure.subplots(1, num_panels, squeeze=False, width_ratios=[2, 3][:num_panels])[0]
    _draw_ranking(panels[0], verdict)
    if verdict.longer_rows:
        _draw_longer_runs(panels[1], verdict)
    return figure


def _draw_ranking(axis: Axes, verdict: ComparisonVerdict) -> None:
    rows = verdict.ranked(verdict.rows)
    for position, row in enumerate(rows):
        color = _color(row, verdict)
        axis.errorbar(row.score, position, xerr=row.deviation, marker="o", markersize=7, capsize=3, color=color)
        text = number(row.score, metric_format(verdict.metric))
        end = row.score + (row.deviation or 0), position
        axis.annotate(text, end, (8, 0), textcoords="offset points", va="center", fontsize=9, color=color)
    axis.set_yticks(range(len(rows)), [row.name for row in rows])
    for label, row in zip(axis.get_yticklabels(), rows, strict=True):
        label.set(color=_color(row, verdict), fontweight="bold" if row is verdict.winner else "normal")
    axis.set_ylim(len(rows) - 0.5, -0.5)
    left, right = axis.get_xlim()
    axis.set_xlim(left, right + 0.22 * (right - left))  # room for the numbers
    axis.set_xlabel(f"{_score_label(verdict)} after {format_duration(verdict.budget_seconds)}")
    if verdict.metric.endswith("accuracy"):
        axis.xaxis.set_major_formatter(PercentFormatter(1.0))
    _set_title(axis, f"{verdict.best} {'ties for the lead' if verdict.ties else 'is best'} at equal time")


def _draw_longer_runs(axis: Axes, verdict: ComparisonVerdict) -> None:
    winner = verdict.winner
    axis.axhline(winner.score, color=_WINNER, linestyle="--", linewidth=1)
    axis.plot(1, winner.score, "o", markersize=7, color=_WINNER, label=winner.name)
    methods = dict.fromkeys(row.method for row in verdict.ranked(verdict.longer_rows))
    best_method = next((row.method for row in verdict.longer_rows if row.name == verdict.baseline), next(iter(methods)))

    def draw_method(method: str, label: str | None, same_rank: bool = False, **style: Any) -> None:
        rows = [row for row in (*verdict.rows, *verdict.longer_rows) if row.method == method]
        points = sorted(
            ((row.same_rank_seconds if same_rank else None) or row.simulated_seconds, row.score) for row in rows
        )
        times = [seconds / winner.simulated_seconds for seconds, _ in points]
        axis.plot(times, [score for _, score in points], marker="o", color=_BASELINE, label=label, **style)

    draw_method(best_method, best_method, linewidth=2)
    if any(row.same_rank_seconds for row in verdict.longer_rows if row.method == best_method):
        draw_method(best_method, "the same, without a higher rank", same_rank=True, linestyle=":", markersize=3)
    for index, method in enumerate(method for method in methods if method != best_method):
        draw_method(method, None if index else "other baselines", linewidth=1, markersize=3, alpha=0.3)
    if max(row.simulated_seconds for row in verdict.longer_rows) > _LOG_TIME_MIN_RATIO * winner.simulated_seconds:
        axis.set_xscale("log")
        axis.xaxis.set_major_locator(LogLocator(2))
        axis.xaxis.set_minor_formatter(NullFormatter())
    axis.xaxis.set_major_formatter("{x:g}\N{MULTIPLICATION SIGN}")
    axis.set(xlabel="time relative to the winner; each point is a whole run", ylabel=_score_label(verdict))
    if verdict.metric.endswith("accuracy"):
        axis.yaxis.set_major_formatter(PercentFormatter(1.0))
    axis.legend(frameon=True, edgecolor="none")
    if verdict.speedup_range is None:
        _set_title(axis, "The baselines with more time")
        return
    low, high = verdict.speedup_range
    if high is not None:
        axis.axvspan(low, high, color=_BASELINE, alpha=0.1, linewidth=0)
    subject = best_method if verdict.baseline else "Every baseline"
    caveat = " (provisional)" if verdict.provisional else ""
    _set_title(axis, f"{subject} needs {format_range(low, high)} times as long{caveat}")


def _color(row: VerdictRow, verdict: ComparisonVerdict) -> str:
    return _WINNER if row is verdict.winner else _BASELINE if row.is_baseline else _OTHER


def _score_label(verdict: ComparisonVerdict) -> str:
    split = "" if verdict.winner.validation_score is None else "test "
    return f"{split}{verdict.metric} ({'higher' if verdict.higher_is_better else 'lower'} is better)"


def _set_title(axis: Axes, text: str) -> None:
    axis.set_title(text, loc="left", fontsize=10.5, fontweight="bold", wrap=True)
