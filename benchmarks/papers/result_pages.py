"""Markdown pages of the results: claim of the paper, measured figures, comparison.

Pages are generated only from the recipe and its JSON file; do not edit them.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.common.report import grid
from benchmarks.papers.plots import Values, compared, differences, values
from benchmarks.papers.recipe import Recipe, Reported

Found = dict[str, Any]

_DRAWN = "The held-out figures are those of the final model."


def render(name: str, recipe: Recipe, found: Found) -> str:
    """Page of one recipe."""
    scale = found["scale"]
    extent = recipe.scales[scale]
    claim = recipe.claim if recipe.shows == "comparison" else f"**The paper's result:** {recipe.claim}"
    parts = [
        f"# {recipe.title}",
        f"{recipe.source}. {claim}",
        f"```\npython -m benchmarks.papers {name} --scale {scale}{_places(recipe)}\n```",
        f"![Plot of the result]({name}.png)",
        _FORMS[recipe.shows](recipe, found),
        f"Scale `{scale}`: {extent.less}" if extent.less else "",
        recipe.text.strip() if scale == "cpu" else "",
        f"{_measured(found)} [All figures]({name}.json).",
    ]
    return "\n\n".join(part for part in parts if part) + "\n"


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
    return f"Measured on {' and '.join(names)}, one thread per worker."


def table(recipe: Recipe, found: Found) -> str:
    """Table of rows and arms: mean ± standard deviation over seeds, figure of the paper, gain over the control."""
    measured = values(found["rows"])
    names, arms = (list(dict.fromkeys(key[at] for key in measured)) for at in (0, 1))

    def cell(name: str, arm: str) -> str:
        own = spread([*measured[name, arm].values()], 1) if (name, arm) in measured else ""
        paper = recipe.paper.get(name, {}).get(arm)
        return own if paper is None else f"{own} ({paper:g})"

    rows = [[name, *(cell(name, arm) for arm in arms)] for name in names]
    parts = [_heading(recipe), grid([recipe.across, *(arm or recipe.measure for arm in arms)], rows)]
    if recipe.control in arms:
        others = [arm for arm in arms if arm != recipe.control]
        gains = [
            [name, *(_gain(recipe, measured, name, arm) if (name, arm) in measured else "" for arm in others)]
            for name in names
        ]
        parts += [f"Difference from {recipe.control}, paired by seed:", grid([recipe.across, *others], gains)]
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
    wanted = {"high": "higher is better", "low": "lower is better"}[recipe.better]
    paper = "; figures of the paper in brackets" if recipe.paper else ""
    return f"{recipe.quantity[0].upper()}{recipe.quantity[1:]}, mean ± standard deviation over seeds ({wanted}){paper}."


def curves(recipe: Recipe, found: Found) -> str:
    """Final figures of each arm, with an explanation of the plot."""
    rows = found["rows"]
    shown = []
    for arm in dict.fromkeys(row["arm"] for row in rows):
        own = [row["figures"] for row in rows if row["arm"] == arm]
        last = [one["points"][-1] for one in own]
        line = [
            arm,
            f"{last[0]['step']:,}",
            spread([one["seconds"] for one in last], 0),
            spread([one["training_loss"] for one in last if one["training_loss"] is not None], 3),
            spread([one["loss"] for one in own], 3),
            spread([one["accuracy"] for one in own], 1),
        ]
        if extra := [key for key in last[0] if key.endswith("_loss") and key not in ("training_loss", "test_loss")]:
            line += [spread([one[key] for one in last], 2) for key in extra]
        shown.append(line)
    header = ["", "steps", "seconds", "training loss", "held-out loss", "held-out accuracy, %"]
    header += [key.replace("_loss", " loss").upper().replace("LOSS", "loss") for key in extra]
    return f"{_DRAWN}\n\n{grid(header, shown)}"


def comparison(recipe: Recipe, found: Found) -> str:
    """A table for each arm: result and duration of each row, compared with the control at the same seed."""
    digits = {"accuracy": 1, "loss": 3}[recipe.final]
    header = [
        f"held-out {recipe.final}",
        f"minus {recipe.control}",
        "seconds",
        f"relative to {recipe.control}",
        "seeds",
    ]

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
                    spread([duration(run) / duration(other) for run, other in pairs], 2),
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
    rows = [[arm, f"{one['level']:.4g}", f"{one['deviation_in_time']:.3g}"] for arm, one in row["figures"].items()]
    return "Consensus error per dimension.\n\n" + grid(["", "level", "standard deviation in time"], rows)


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
