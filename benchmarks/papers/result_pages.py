"""Results as Markdown: a page for one recipe, or blocks in a page that discusses several.

Both are generated from the recipe and its JSON file, which may have only some of the runs.
"""

import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common.report import grid
from benchmarks.papers import recipe as recipes
from benchmarks.papers.measures import WITHOUT_RUN
from benchmarks.papers.plots import LABELS, Values, compared, differences, values
from benchmarks.papers.recipe import Recipe, Reported

Found = dict[str, Any]

_BLOCK = re.compile(rf"<!-- ((?:{'|'.join(recipes.names())})(?: \w+)?) -->\n.*?<!-- end -->", re.DOTALL)
"""Matches only the blocks of recipes, because other benchmarks fill blocks in the same folder."""


class View(NamedTuple):
    """Runs, without those of the search, and the recipe that says how to present them."""

    recipe: Recipe
    runs: list[Found]
    picture: str

    @property
    def needs_plot(self) -> bool:
        """Whether the plot shows more than the table does."""
        return self.recipe.shows not in ("table", "lines")


def views(name: str, recipe: Recipe, found: Found) -> dict[str, View]:
    """The results of a recipe under NAME, and those of each recipe in its `also` under `NAME OTHER`."""
    runs = [run for run in found["rows"] if "candidate" not in run]
    shown = {name: View(recipe, runs, f"{name}.png")}
    for other_name in recipe.also:
        other = recipes.read(other_name)
        own = [run | {"figures": run["also"][other.measure]} for run in runs if other.measure in run.get("also", {})]
        if other.shows == "densities":  # coordinates of different seeds cannot be averaged
            own = [run | {"row": f"{run['row']}, {run['arm']}"} for run in own if run["seed"] == 0]
        # Only runs with a regularizer log its loss.
        panels = [panel for panel in other.panels if panel[1].startswith("test_")]
        other = other.model_copy(update={"scales": recipe.scales, "panels": panels})
        shown[f"{name} {other_name}"] = View(other, own, f"{name}-{other_name}.png")
    return shown


def render(name: str, recipe: Recipe, found: Found) -> str:
    """Page of one recipe."""
    claim = recipe.claim if recipe.shows == "comparison" else f"**The paper's result:** {recipe.claim}"
    parts = [f"# {recipe.title}", f"{recipe.source}. {claim}"]
    for key, view in views(name, recipe, found).items():
        if key != name:
            parts.append(f"## {view.recipe.title}")
        parts.append(_block(key, view, found, with_plot=True))
    return "\n\n".join(parts) + "\n"


def filled(page: str, results: Mapping[str, Found]) -> str:
    """Replace the text between `<!-- KEY -->` and `<!-- end -->` by the results with that key of `views`."""

    def fill(match: re.Match[str]) -> str:
        key = match[1]
        name = key.split()[0]
        if name not in results:
            return f"<!-- {key} -->\n<!-- end -->"
        found = results[name]
        view = views(name, recipes.read(name), found)[key]
        return f"<!-- {key} -->\n\n{_block(key, view, found, view.needs_plot)}\n\n<!-- end -->"

    return _BLOCK.sub(fill, page)


def locations(folder: Path) -> dict[str, str]:
    """Link to the section of each block in the pages of a folder, by its key."""
    links = {}
    for page in sorted(folder.glob("*.md")):
        text = page.read_text()
        for block in _BLOCK.finditer(text):
            *_, heading = "", *re.findall(r"^#+ (.*)", text[: block.start()], re.MULTILINE)
            anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
            links[block[1]] = f"{page.name}#{anchor}"
    return links


def command(name: str, scale: str) -> str:
    """Command that runs a recipe."""
    recipe = recipes.read(name)
    places = "" if recipe.measure in WITHOUT_RUN else _places(recipe)
    return f"python -m benchmarks.papers {name} --scale {scale}{places}"


def _block(key: str, view: View, found: Found, with_plot: bool) -> str:
    recipe, scale = view.recipe, found["scale"]
    parts = [f"![{recipe.title}]({view.picture})"] if view.runs and with_plot else []
    if recipe.search is not None and found["rows"]:
        parts.append(searched(recipe, found))
    else:
        parts.append(_FORMS[recipe.shows](recipe, found | {"rows": view.runs}) if view.runs else "Not run.")
    if " " in key:  # the block of the recipe that trained these models has their command and cost
        return "\n\n".join([*parts, f"Seeds: {_seeds(view.runs)}."] if view.runs else parts)
    parts.insert(0, f"```\n{command(key, scale)}\n```")
    if found["rows"]:
        less = recipe.scales[scale].less
        notes = [
            f"This reduced experiment uses {less}" if less else "",
            f"Seeds: {_seeds(view.runs)}."
            if recipe.shows in ("curves", "table", "lines") and not recipe.search
            else "",
        ]
        parts.append(recipe.text.strip() if scale == "cpu" else "")
        cost = f" CPU time: {cpu_time(found['rows'])}." if all("cpu_seconds" in run for run in found["rows"]) else ""
        footer = f"{_measured(found)}{cost} [Raw results]({key}.json)."
        parts.append(f"{' '.join(filter(None, notes))}\n{footer}".strip())
    return "\n\n".join(filter(None, parts))


def _seeds(runs: Sequence[Found]) -> str:
    cells = [(run["row"], run["arm"]) for run in runs]
    return count_range([cells.count(cell) for cell in cells])


def count_range(counts: Sequence[int]) -> str:
    """`3` if all counts are 3, or a range such as `1 to 3`."""
    return " to ".join(map(str, sorted({min(counts), max(counts)})))


def cpu_time(runs: Sequence[Found]) -> str:
    """Total CPU time of runs."""
    seconds = sum(run["cpu_seconds"] for run in runs)
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"


def searched(recipe: Recipe, found: Found) -> str:
    """Test results of each arm with its selected hyperparameters, then the validation results of all candidates."""
    assert recipe.search is not None
    measured = values([run for run in found["rows"] if "candidate" not in run])
    cells = dict.fromkeys((task.row, task.arm) for task in recipes.tasks(recipe, found["scale"]))
    results, searches = [], []
    for row, arm in cells:
        label = f"{row}, {arm}" if len(recipe.rows) > 1 else arm
        own = [run for run in found["rows"] if (run["row"], run["arm"]) == (row, arm)]
        tried = [run for run in own if "candidate" in run]
        final = [run for run in own if "candidate" not in run]
        best = recipes.best_candidate(recipe, tried) if len(tried) == len(recipe.search.candidates[arm]) else None
        paper = recipe.paper.get(row, {}).get(arm)
        results.append(
            [
                label,
                best or "",
                spread([run["figures"] for run in final], 1) or "not run",
                "not in the paper" if paper is None else f"{paper:.2f}",
                spread([*differences(measured, recipe.control).get((row, arm), {}).values()], 1, "+"),
                str(len(final)),
            ]
        )
        if tried:
            searches.append([label, "; ".join(_candidate(run, best) for run in tried)])
    header = ["", "selected", f"test {recipe.quantity}", "paper", "difference from the baseline", "seeds"]
    return f"{grid(header, results)}\n\n{grid(['search', f'validation {recipe.quantity}'], searches)}"


def _candidate(run: Found, best: str | None) -> str:
    result = "diverged" if run["figures"] is None else f"{run['figures']:.1f}"
    return f"**{run['candidate']}: {result}**" if run["candidate"] == best else f"{run['candidate']}: {result}"


def _places(recipe: Recipe) -> str:
    data = {key for change in (recipe.job, *recipe.rows.values()) for key in change.get("data", {})}
    options = ""
    if data & {"root", "path"}:
        options += " --data-root DIR"
    if "backgrounds" in data:
        options += " --backgrounds IMAGES"
    return options


def _measured(found: Found) -> str:
    """The machines of the runs. Older files name one for all of them."""
    machines = [one for row in found["rows"] for one in row.get("machines", ())]
    machines += [found["machine"]] if "machine" in found else []
    if not machines:
        return "The machine was not recorded."
    names = sorted({f"{one['cpus']} cores of an {one['cpu']}, torch {one['torch']}" for one in machines})
    return f"Measured on {' and '.join(names)}."


def table(recipe: Recipe, found: Found) -> str:
    """Table of rows and arms: mean ± standard deviation, figure of the paper, gain over the control paired by seed."""
    measured = values(found["rows"])
    names, arms = (list(dict.fromkeys(key[at] for key in measured)) for at in (0, 1))

    def cell(name: str, arm: str) -> str:
        own = spread([*measured[name, arm].values()], 1) if (name, arm) in measured else ""
        paper = recipe.paper.get(name, {}).get(arm)
        return own if paper is None else f"{own} ({paper:g})"

    others = [arm for arm in arms if arm != recipe.control] if recipe.control in arms else []
    header = [
        recipe.across,
        *(arm or recipe.measure for arm in arms),
        *(f"{arm} minus {recipe.control}" for arm in others),
    ]
    rows = []
    for name in names:
        gains = [_gain(recipe, measured, name, arm) if (name, arm) in measured else "" for arm in others]
        rows.append([name, *(cell(name, arm) for arm in arms), *gains])
    parts = [_heading(recipe), grid(header, rows)]
    if recipe.reported is not None:
        parts += [f"{recipe.reported.what}:", _reported(recipe.across, recipe.reported)]
    return "\n\n".join(parts)


def _reported(across: str, reported: Reported) -> str:
    arms = list(dict.fromkeys(arm for figures in reported.figures.values() for arm in figures))
    rows = [[name, *(f"{figures[arm]:g}" for arm in arms)] for name, figures in reported.figures.items()]
    return grid([across, *arms], rows)


def _gain(recipe: Recipe, measured: Values, name: str, arm: str) -> str:
    own = spread([*differences(measured, recipe.control).get((name, arm), {}).values()], 1, "+")
    paper = recipe.paper.get(name, {})
    if arm not in paper or recipe.control not in paper:
        return own
    return f"{own} ({paper[arm] - paper[str(recipe.control)]:+.2f})"


def _heading(recipe: Recipe) -> str:
    paper = ", with the paper's values in parentheses" if recipe.paper else ""
    return f"{recipe.quantity[0].upper()}{recipe.quantity[1:]}{paper}:"


def curves(recipe: Recipe, found: Found) -> str:
    """Metrics of each arm at the end of training, with its duration if the plot has a time axis."""
    columns = {across: (LABELS[across], 1) for across, _ in recipe.panels if across != "step"}
    columns |= {"training_loss": ("training loss", 3), "loss": ("test loss", 3), "accuracy": ("test accuracy, %", 1)}
    if all("reve" in row["figures"] for row in found["rows"]):
        columns |= {"initial": ("REVE loss before training", 0), "final": ("after training", 0)}
    shown = []
    for arm in dict.fromkeys(row["arm"] for row in found["rows"]):
        own = [row["figures"] for row in found["rows"] if row["arm"] == arm]
        last = [one["points"][-1] | one | one.get("reve", {}) for one in own]
        cells = [
            spread([one[key] for one in last if one[key] is not None], digits) for key, (_, digits) in columns.items()
        ]
        shown.append([arm, *cells])
    return grid(["", *(title for title, _ in columns.values())], shown)


def comparison(recipe: Recipe, found: Found) -> str:
    """A table for each arm: result and duration of each row, compared with the control at the same seed."""
    digits = {"accuracy": 1, "loss": 3}[recipe.final]
    header = [f"held-out {recipe.final}", f"minus {recipe.control}", "seconds", "seeds"]

    def result(run: Found) -> float:
        return float(run["figures"][recipe.final])

    def duration(run: Found) -> float:
        return float(run["figures"]["points"][-1]["seconds_recorded"])

    parts = []
    for title, runs in compared(recipe, found["rows"]).items():
        control = {run["seed"]: run for name in runs if name.partition(",")[0] == recipe.control for run in runs[name]}
        lines = []
        for name, own in runs.items():
            pairs = [(run, control[run["seed"]]) for run in own if control.get(run["seed"], run) is not run]
            lines.append(
                [
                    name,
                    spread([result(run) for run in own], digits),
                    spread([result(run) - result(other) for run, other in pairs], digits, "+"),
                    spread([duration(run) for run in own], 0),
                    str(len(own)),
                ]
            )
        parts.append(grid([title, *header], lines))
    return "\n\n".join(parts)


def densities(recipe: Recipe, found: Found) -> str:
    """Separation of the modes and error of each network."""
    ordered = sorted(found["rows"], key=lambda row: row["figures"]["error"])
    rows = [[row["row"], f"{row['figures']['error']:.1f}", f"{row['figures']['separation']:.2f}"] for row in ordered]
    return grid(["network", "error, %", "separation of the modes (median over coordinates)"], rows)


def simulation(recipe: Recipe, found: Found) -> str:
    """Mean level and deviation over time of each curve."""
    (row,) = found["rows"]
    rows = [[arm, f"{one['level']:,.1f}", f"{one['deviation_in_time']:,.1f}"] for arm, one in row["figures"].items()]
    return grid(["", "mean consensus error per dimension", "standard deviation over time"], rows)


def spread(found: Sequence[float], digits: int, sign: str = "") -> str:
    """`mean ± standard deviation`, the value if there is only one, or an empty string."""
    if not found:
        return ""
    mean = f"{statistics.fmean(found):{sign}.{digits}f}"
    return mean if len(found) == 1 else f"{mean} ± {statistics.stdev(found):.{digits}f}"


_FORMS: dict[str, Callable[[Recipe, Found], str]] = {
    "curves": curves,
    "comparison": comparison,
    "lines": table,
    "table": table,
    "densities": densities,
    "simulation": simulation,
}
