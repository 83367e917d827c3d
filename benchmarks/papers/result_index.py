"""The index of the results: every figure and table of the papers beside our value, and the other pages."""

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from pydantic import Field

from benchmarks.common.report import grid
from benchmarks.papers import recipe, result_pages
from benchmarks.papers.plots import values
from benchmarks.papers.result_pages import Found
from gosgd.configs.schema_base import Config

_INTRODUCTION = """# Results

These pages compare gosgd's methods and reproduce experiments from [the papers](../README.md#sources).
Each result comes with its command and machine, and each worker has one thread.
`a ± b` is the mean and standard deviation over seeds."""

_ABOUT_THE_TABLE = """## Comparison with the papers

Accuracies and errors are in percent, and \N{GREEK SMALL LETTER RHO} is the number of exchanges per worker and step.
A reduced experiment uses a smaller network, less data or fewer steps than the
paper. It can show the ranking of methods early in training, but it cannot confirm or refute a result at convergence."""

_ABOUT_THE_COMMANDS = """## Run the experiments

Run the command above a table in a checkout, with the data sets in `DIR`. It writes to `runs/thesis`, and
`--scale paper` selects the paper's size. `--help` explains how to update these pages.

These commands set `train.sampling: independent`. As in the thesis, each worker then shuffles the whole training set on
its own, whereas by default the workers divide each epoch among themselves."""

_NOT_REPRODUCED = """## Not reproduced

We have no results for these experiments. The recipes in parentheses need a GPU:
`python -m benchmarks.papers RECIPE --scale paper --data-root DIR`."""

_HEADER = ["source", "comparison", "paper", "ours", "scale", "agreement"]


class Figure(Config):
    """A figure or table of a paper, and the cells of its recipe that the index shows.

    Attributes:
        results: keys of `result_pages.views`, each with whether it agrees with the paper at the scale `cpu`. The index
            shows the first that has all cells, or else the results of `recipe`.
        section: link to a result that another benchmark has measured.
        compares: description of these cells.
        key: the figure to show, if a run has several.
        paper: what the paper reports, if the recipe does not have its values for these cells.
    """

    name: str
    recipe: str | None = None
    results: dict[str, str] = Field(default_factory=dict)
    section: str = ""
    compares: str = ""
    row: str = ""
    arms: list[str] = Field(default_factory=list)
    key: str | None = None
    paper: str | None = None


def figures() -> list[Figure]:
    """Return all figures and tables of the papers that have measurements."""
    return [Figure(**entry) for entry in yaml.safe_load(Path(__file__).with_name("figures.yaml").read_text())]


def index(folder: Path, results: Mapping[str, Found]) -> str:
    """Return the index of a folder, which has these results by the names of their recipes."""
    pages = [f"- [{_title(page)}]({page.name})" for page in sorted(folder.glob("*.md")) if page.stem != "README"]
    links = result_pages.locations(folder)
    compared, not_run = [], []
    for figure in figures():
        if ours := _ours(figure, results, links):
            compared.append([figure.name, figure.compares, _paper(figure), *ours])
        else:
            not_run.append(
                f"- {figure.name}: {figure.compares or figure.paper}"
                + (f" (`{figure.recipe}`)" if figure.recipe else "")
            )
    parts = [
        _INTRODUCTION,
        "\n".join(pages),
        _ABOUT_THE_TABLE,
        grid(_HEADER, compared),
        _ABOUT_THE_COMMANDS,
        _NOT_REPRODUCED,
        "\n".join(not_run),
    ]
    return "\n\n".join(filter(None, parts)) + "\n"


def _title(page: Path) -> str:
    return page.read_text().partition("\n")[0].removeprefix("# ")


def _paper(figure: Figure) -> str:
    if figure.paper or figure.recipe is None:
        return figure.paper or ""
    return ", ".join(f"{recipe.read(figure.recipe).paper[figure.row][arm]:g}" for arm in figure.arms)


def _ours(figure: Figure, results: Mapping[str, Found], links: Mapping[str, str]) -> list[str]:
    """Return our values, their scale and their agreement; nothing if no result exists or is planned."""
    for key in [*figure.results, figure.recipe or ""]:
        name = key.partition(" ")[0]
        if name not in results:
            continue
        scale = results[name]["scale"]
        view = result_pages.views(name, recipe.read(name), results[name])[key]
        cells = [_cell(figure, arm, view.runs) for arm in figure.arms if view.runs]
        if not (view.runs and all(cells)):
            continue
        means = ", ".join(_rounded(statistics.fmean(cell)) for cell in cells)
        size = "reduced" if scale == "smoke" or view.recipe.scales[scale].less else "full"
        if cells and view.recipe.shows != "simulation":
            seeds = result_pages.count_range([len(cell) for cell in cells])
            size += ", 1 seed" if seeds == "1" else f", {seeds} seeds"
        link = links.get(key, f"{name}.md")
        return [f"[{means or 'plot'}]({link})", size, figure.results.get(key, "") if scale == "cpu" else ""]
    if figure.section and links:
        return [f"[table]({figure.section})", "reduced", ""]
    return ["not run", "", ""] if figure.results else []


def _rounded(value: float) -> str:
    """Format three significant digits, or all digits before the point if there are more."""
    return f"{value:.0f}" if abs(value) >= 100 else f"{value:#.3g}".rstrip(".")


def _cell(figure: Figure, arm: str, runs: Sequence[Found]) -> list[Any]:
    """Return the value of each seed."""
    if figure.key is None:
        return [*values(list(runs)).get((figure.row, arm), {}).values()]
    if "arm" not in runs[0]:  # a simulation has all arms in one record
        return [runs[0]["figures"][arm][figure.key]]
    own = [run["figures"] for run in runs if run["row"] in (figure.row, "") and run["arm"] == arm]
    return [value for one in own if (value := (one["points"][-1] | one)[figure.key]) is not None]
