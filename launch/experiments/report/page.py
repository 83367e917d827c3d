"""Writes the report as a self-contained HTML page, and exports its tables and plots as separate files.

The page embeds its plots and has no scripts. Its Content Security Policy blocks external content.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from gosgd.launch.errors import DONE, print_message
from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.class_tables import class_table, sum_confusion_matrices
from gosgd.launch.experiments.report.colors import group_color
from gosgd.launch.experiments.report.groups import evaluation_split, format_value, group_runs
from gosgd.launch.experiments.report.latex_table import latex_table, unsupported_characters, verdict_latex_table
from gosgd.launch.experiments.report.notes import notes
from gosgd.launch.experiments.report.run_reader import FIGURES_DIR_SUFFIX, MetricsLine, RunData
from gosgd.launch.experiments.report.simulated_cluster import describe_cluster
from gosgd.launch.experiments.report.verdict import TEXT_COLUMNS, ComparisonVerdict
from gosgd.launch.output import fill_template, load_pyplot, write_no_follow
from gosgd.trainers.data.summary_line import name_list, pluralize
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.launch.experiments.report.charts import RenderedFigure

_FAILURE_CAUSE_FIELDS = (("signal", "signal"), ("exit code", "exit_code"))


def write_report(runs: Sequence[RunData], html_path: Path) -> int:
    """Write the files of `gosgd report`, and print the comparison table.

    Raises:
        UserError: the page cannot be written, or matplotlib is missing.
    """
    if html_path.suffix != ".html":
        raise UserError(f"--out: got {html_path}, expected a name that ends in .html")
    if not html_path.parent.is_dir():
        raise UserError(f"--out: got {html_path}, whose folder does not exist; create it first")
    load_pyplot("gosgd report")
    verdict = _read_verdict(runs)
    num_plots = _write_files(runs, html_path, f"{html_path.stem}-", verdict, why_no_plots="", all_plots=True)
    if verdict:
        print(verdict.terminal_table())
    elif len(runs) > 1 or runs[0].target is not None:
        print(tables.terminal_table(group_runs(runs)))
    print(f"{html_path} (and beside it tables as CSV and LaTeX, {pluralize(num_plots, 'plot')} as PNG and PDF)")
    return DONE


def write_comparison(runs: Sequence[RunData], folder: Path, plots: bool = True) -> str:
    """Write a sweep's report.html, tables and plots, and return the comparison table as text.

    With the verdict of `gosgd compare`, its figure is the only plot.

    Raises:
        UserError: the files cannot be written.
    """
    why_no_plots = "" if plots else f"gosgd report {folder} adds the plots."
    if plots:
        try:
            load_pyplot("This page has no plots")
        except UserError as error:
            why_no_plots = str(error)
    verdict = _read_verdict(runs)
    _write_files(runs, folder / "report.html", "", verdict, why_no_plots, all_plots=verdict is None)
    return tables.terminal_table(group_runs(runs))


def _read_verdict(runs: Sequence[RunData]) -> ComparisonVerdict | None:
    """Return the verdict if the runs are those of `gosgd compare`. A later sweep in its folder clears the text."""
    planned = runs[0].planned
    return ComparisonVerdict.read(planned.path.parent) if planned and planned.verdict else None


def _write_files(
    runs: Sequence[RunData],
    html_path: Path,
    table_prefix: str,
    verdict: ComparisonVerdict | None,
    why_no_plots: str,
    all_plots: bool,
) -> int:
    """Write the report files, the tables first because plotting is slow. Return the number of plots written."""

    def write_file(name: str, content: bytes) -> None:
        try:
            write_no_follow(html_path.parent / name, content)
        except OSError as error:
            raise UserError(
                f"--out: got {html_path.parent / name}, which cannot be written: {error.strerror}"
            ) from None

    groups = group_runs(runs)
    write_file(f"{table_prefix}runs.csv", tables.runs_csv(runs))
    write_file(f"{table_prefix}groups.csv", tables.groups_csv(groups))
    write_file(f"{table_prefix}curves.csv", tables.curves_csv(runs))
    latex = verdict_latex_table(verdict) if verdict else latex_table(groups)
    write_file(f"{table_prefix}table.tex", latex)
    if characters := unsupported_characters(latex):
        print_message(
            f"warning: pdfLaTeX cannot typeset {' '.join(characters)} in {html_path.parent}/{table_prefix}table.tex;"
            " use XeLaTeX or LuaLaTeX with a font that has these characters, or choose other names"
        )
    plots = {}
    if verdict and not why_no_plots:
        from gosgd.launch.experiments.report.charts import render_verdict

        plots["verdict"] = [render_verdict(verdict)]
    if all_plots and not why_no_plots:
        from gosgd.launch.experiments.report.charts import missing_glyphs, paper_figures, render_charts

        if characters := missing_glyphs("".join(group.label + group.runs[0].name for group in groups)):
            print_message(
                f"warning: the plots show boxes for {' '.join(characters)}; add a font that has these characters to"
                " font.family in a matplotlibrc file, or choose other names"
            )
        plots |= render_charts(runs)
        if len(runs) > 1 or runs[0].planned:
            figures_dir = html_path.with_name(html_path.stem + FIGURES_DIR_SUFFIX)
            if figures_dir.is_symlink() or figures_dir.is_file():  # another user may have planted a symlink
                raise UserError(
                    f"--out: got {figures_dir}, which is a link or a file; expected a folder for the figures"
                )
            figures_dir.mkdir(exist_ok=True)
            for name, content in paper_figures(groups).items():
                write_file(f"{figures_dir.name}/{name}", content)
    for name, figures in plots.items():
        for number, figure in enumerate(figures, start=1):
            stem = f"{html_path.stem}-{name}" if number == 1 else f"{html_path.stem}-{name}-{number}"
            write_file(f"{stem}.png", figure.png)
            write_file(f"{stem}.pdf", figure.pdf)
    write_file(
        html_path.name, render_html(runs, plots.items(), why_no_plots, verdict).encode(errors="backslashreplace")
    )
    return sum(map(len, plots.values()))


def render_html(
    runs: Sequence[RunData],
    plots: Iterable[tuple[str, list[RenderedFigure]]],
    why_no_plots: str = "",
    verdict: ComparisonVerdict | None = None,
) -> str:
    groups = group_runs(runs)
    matrices = [(group, sum_confusion_matrices([run.confusion for run in group.finished])) for group in groups]
    return fill_template(
        Path(__file__).with_name("page.html"),
        runs=runs,
        groups=groups,
        title=_title(runs),
        overview_rows=tables.overview_rows(groups),
        winners=list(tables.describe_winners(groups)),
        summary=_summary_line(runs),
        verdict=runs[0].planned.verdict if runs[0].planned else [],
        verdict_rows=verdict.table() if verdict else [],
        text_columns=TEXT_COLUMNS,
        clusters=_cluster_lines(runs),
        split=evaluation_split(groups),
        notes=list(notes(groups)),
        group_rows=tables.group_rows(groups),
        group_colors=[group_color(group.number) for group in groups],
        run_rows=tables.run_rows(groups),
        run_colors=[group_color(group.number) for group in groups for _ in group.runs],
        pictures={name: [base64.b64encode(image.png).decode() for image in figures] for name, figures in plots},
        class_tables=[(group, class_table(matrix)) for group, matrix in matrices if matrix is not None],
        why_no_plots=why_no_plots,
        events=[_event_row(run, event) for run in runs for event in run.events],
        shown=format_value,
    )


def _title(runs: Sequence[RunData]) -> str:
    names = [run.name for run in runs]
    return runs[0].study or (" and ".join(names) if len(runs) == 2 else name_list(names))


def _summary_line(runs: Sequence[RunData]) -> str:
    methods = dict.fromkeys(run.method for run in runs)
    worker_counts = dict.fromkeys(run.environment.get("workers", run.config.get("run.workers", 1)) for run in runs)
    workers_text = " or ".join(pluralize(count, "worker") for count in worker_counts)
    return f"{', '.join(methods)} with {workers_text}, {'; '.join(dict.fromkeys(map(_describe_workload, runs)))}"


def _cluster_lines(runs: Sequence[RunData]) -> list[str]:
    simulated = [run for run in runs if run.is_simulated]
    with_links = [run for run in simulated if run.config.get("run.workers") != 1]
    return list(dict.fromkeys(describe_cluster(run.config) for run in with_links or simulated))


def _describe_workload(run: RunData) -> str:
    if "script.path" in run.config:
        return f"script {run.config['script.path']}"
    if "loop.name" in run.config:
        return f"loop {run.config['loop.name']}"
    return f"{run.config.get('model.name')} on {run.config.get('data.name')}"


def _event_row(run: RunData, event: MetricsLine) -> list[str]:
    process_name = f"worker {event['worker']}" if "worker" in event else "server"
    cause = "".join(f"{name} {event[key]}" for name, key in _FAILURE_CAUSE_FIELDS if key in event)
    event_name, attempt = event["event"].replace("_", " "), str(event.get("attempt", ""))
    time_text = f"{run.seconds([event])[0]:.1f}{' (simulated)' if run.is_simulated else ''}"
    return [run.name, time_text, process_name, event_name, cause, attempt]
