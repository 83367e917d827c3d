"""Draws all plots of a report, as PNG and as PDF."""

import io
import re
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import matplotlib
from matplotlib import font_manager

from gosgd.launch.experiments.report import group_charts, worker_charts
from gosgd.launch.experiments.report.axes import Figure
from gosgd.launch.experiments.report.groups import SeedGroup, group_runs
from gosgd.launch.experiments.report.run_reader import RunData
from gosgd.launch.experiments.report.verdict import ComparisonVerdict
from gosgd.launch.experiments.report.verdict_chart import plot_verdict

_STYLE: Any = {
    "axes.edgecolor": "#8a8f98",
    "axes.grid": True,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlesize": 11,
    "figure.constrained_layout.use": True,
    "font.size": 10,
    "grid.alpha": 0.25,
    "legend.fontsize": 9,
    "legend.frameon": False,
    "text.usetex": False,
    "text.parse_math": False,
}
_PAPER_STYLE: Any = _STYLE | {"font.size": 8, "legend.fontsize": 7.5, "lines.linewidth": 1.1}
_DPI = 120
_CHARTS: dict[str, Callable[[Sequence[SeedGroup]], Iterable[Figure]]] = {
    "overview": group_charts.plot_overview,
    "final": group_charts.plot_final_results,
    "consensus-model": group_charts.plot_consensus_model,
    "local-models": group_charts.plot_local_models,
    "losses": group_charts.plot_losses,
    "training": group_charts.plot_training_metrics,
    "consensus-error": group_charts.plot_consensus_error,
    **{name: chart.figures for name, chart in worker_charts.CHARTS.items()},
}


class RenderedFigure(NamedTuple):
    png: bytes
    pdf: bytes


def draw_chart(name: str, groups: Sequence[SeedGroup]) -> list[Figure]:
    """Draw the chart `name`. Return no figure if the runs lack its data, and several if the curves do not fit one."""
    with matplotlib.rc_context(_STYLE):
        chart_figures = list(_CHARTS[name](groups))
    for line in (line for figure in chart_figures for axis in figure.axes for line in axis.get_lines()):
        if len(line.get_xdata()) == 1 and line.get_marker() == "None":
            line.set(marker="o", markersize=2.5)  # a line of one point is invisible
    return chart_figures


def render_charts(runs: Sequence[RunData]) -> Iterator[tuple[str, list[RenderedFigure]]]:
    """Yield the name and the rendered figures of each chart that has data. The captions are in page.html."""
    groups = group_runs(runs)
    for name in _CHARTS:
        if chart_figures := draw_chart(name, groups):
            yield name, [RenderedFigure(*_render(figure, _STYLE, "png", "pdf")) for figure in chart_figures]


def render_verdict(verdict: ComparisonVerdict) -> RenderedFigure:
    with matplotlib.rc_context(_STYLE):
        return RenderedFigure(*_render(plot_verdict(verdict), _STYLE, "png", "pdf"))


def paper_figures(groups: Sequence[SeedGroup]) -> dict[str, bytes]:
    """Render each subplot as a separate PDF, sized for a paper. Return a mapping from file name to PDF contents."""
    pdfs = {}
    name_counts: Counter[str] = Counter()
    with matplotlib.rc_context(_PAPER_STYLE):
        for title, figure in group_charts.single_panels(groups):
            name = re.sub(r"\W+", "-", title)
            name_counts[name] += 1
            suffix = f"-{name_counts[name]}" if name_counts[name] > 1 else ""
            (pdfs[f"{name}{suffix}.pdf"],) = _render(figure, _PAPER_STYLE, "pdf")
    return pdfs


def missing_glyphs(text: str) -> list[str]:
    """Return the characters that none of matplotlib's configured fonts can draw."""
    families = [font_manager.FontProperties(family=[name]) for name in matplotlib.rcParams["font.family"]]
    fonts = [font_manager.get_font(font_manager.findfont(family)) for family in families]
    characters = filter(str.isprintable, dict.fromkeys(text))
    return [character for character in characters if not any(font.get_char_index(ord(character)) for font in fonts)]


def _render(figure: Figure, style: Any, *formats: str) -> list[bytes]:
    buffers = {file_format: io.BytesIO() for file_format in formats}
    with matplotlib.rc_context(style), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # the report warns once, with `missing_glyphs`
        # Layout dominates the rendering time, so compute it once and disable the layout engine for `savefig`.
        figure.get_layout_engine().execute(figure)
        with matplotlib.rc_context({"figure.constrained_layout.use": False, "figure.autolayout": False}):
            figure.set_layout_engine(None)
            for file_format, buffer in buffers.items():
                figure.savefig(buffer, format=file_format, dpi=_DPI if file_format == "png" else 2 * _DPI)
    return [buffer.getvalue() for buffer in buffers.values()]
