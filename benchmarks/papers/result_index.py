"""The index of the results: every figure and table of the papers beside our value, and the other pages."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from pydantic import Field

from benchmarks.common.report import grid
from benchmarks.papers import recipe
from benchmarks.papers.plots import values
from benchmarks.papers.result_pages import Found
from gosgd.configs.schema_base import Config

_INTRODUCTION = """# Results

These pages repeat experiments of [the papers](../README.md#sources), and compare further methods. Each has its command,
method and machine. `python -m benchmarks.papers list` lists all recipes."""

_ABOUT_THE_TABLE = """## Figures and tables of the papers

Each row shows one comparison. Our values are means over the seeds, with accuracies and errors in percent.
The scale `cpu` has smaller networks, less data or fewer steps than the paper, so compare only the order and the
differences. `--scale paper` has the full size.
As in the thesis, gossip has `peers: uniform` and `compensate: false` here."""

_WITHOUT_MEASUREMENTS = """The other figures are diagrams or sample images: 1.1, 1.2, 2.2, 3.2, 3.3, 4.1, 4.2c
and 5.2 of the thesis, and 1 and 2c of the paper on SHADE."""

_HEADER = ["source and recipe", "comparison", "paper", "ours", "scale", "agrees"]


class Figure(Config):
    """A figure or table of a paper, and the cells of its recipe that the index shows.

    Attributes:
        compares: description of these cells.
        key: the figure to show, if a run has several.
        paper: what the paper reports, if the recipe does not have its values for these cells.
    """

    name: str
    recipe: str | None = None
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
    listed = figures()
    in_table = {"README", *(figure.recipe for figure in listed)}
    others = [page for page in sorted(folder.glob("*.md")) if page.stem not in in_table]
    links = "\n".join(f"- [{_title(page)}]({page.name})" for page in others)
    table = grid(_HEADER, [_row(figure, results.get(figure.recipe or "")) for figure in listed])
    parts = [_INTRODUCTION, links and f"## Comparisons\n\n{links}", _ABOUT_THE_TABLE, table, _WITHOUT_MEASUREMENTS]
    return "\n\n".join(filter(None, parts)) + "\n"


def _title(page: Path) -> str:
    return page.read_text().partition("\n")[0].removeprefix("# ")


def _row(figure: Figure, found: Found | None) -> list[str]:
    if figure.recipe is None:
        return [f"{figure.name}: no recipe", figure.compares, figure.paper or "", "not run", "", ""]
    wanted = recipe.read(figure.recipe)
    paper = figure.paper or ", ".join(f"{wanted.paper[figure.row][arm]:g}" for arm in figure.arms)
    if found is None:
        return [f"{figure.name}: `{figure.recipe}`", figure.compares, paper, "not run", "", ""]
    seeds = len({run.get("seed") for run in found["rows"]})
    return [
        f"{figure.name}: [`{figure.recipe}`]({figure.recipe}.md)",
        figure.compares,
        paper,
        _ours(figure, found["rows"]),
        f"`{found['scale']}`" + (f", {seeds} seeds" if seeds > 1 else ""),
        wanted.short if found["scale"] == "cpu" else "",
    ]


def _ours(figure: Figure, runs: Sequence[Found]) -> str:
    cells = [_cell(figure, arm, runs) for arm in figure.arms]
    if not (cells and all(cells)):
        return "see the page"
    return ", ".join(f"{statistics.fmean(cell):#.3g}".rstrip(".") for cell in cells)


def _cell(figure: Figure, arm: str, runs: Sequence[Found]) -> list[Any]:
    """Return the value of each seed."""
    if figure.key is None:
        return [*values(list(runs)).get((figure.row, arm), {}).values()]
    if "arm" not in runs[0]:  # a simulation has all arms in one record
        return [runs[0]["figures"][arm][figure.key]]
    own = [run["figures"] for run in runs if (run["row"], run["arm"]) == (figure.row, arm)]
    return [value for one in own if (value := (one["points"][-1] | one)[figure.key]) is not None]
