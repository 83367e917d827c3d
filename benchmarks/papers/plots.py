"""Plots of the recipes, in the form used by the papers."""

import statistics
import textwrap
from collections.abc import Callable
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.papers.recipe import Recipe, best_arms
from gosgd.launch.output import load_pyplot

Found = dict[str, Any]
Values = dict[tuple[str, str], dict[int, float]]

_LETTERS = 11
"""Characters per inch of a title."""

LABELS = {
    "step": "local steps of a worker",
    "seconds": "seconds of training",
    "seconds_recorded": "seconds, evaluations included",
    "simulated_seconds": "simulated seconds",
    "training_loss": "training loss",
    "test_loss": "held-out loss",
    "test_accuracy": "held-out accuracy, %",
    "test_error": "held-out error, %",
    "reve_loss": "REVE loss on training batches",
}


def draw(recipe: Recipe, found: Found, path: Path) -> None:
    """Plot the results of a recipe."""
    pyplot = load_pyplot("figures")
    figure = _FORMS[recipe.shows](pyplot, recipe, found["rows"])
    is_reduced = found["scale"] == "smoke" or recipe.scales[found["scale"]].less
    title = f"{recipe.title} ({found['scale']}\N{NO-BREAK SPACE}scale)" if is_reduced else recipe.title
    figure.suptitle(textwrap.fill(title, int(_LETTERS * figure.get_figwidth())), fontsize=11)
    figure.savefig(path, dpi=110)
    pyplot.close(figure)


def curves(pyplot: Any, recipe: Recipe, rows: list[Found]) -> Any:
    """Panels with one line per arm: mean and range over the seeds."""
    return _panels(
        pyplot, recipe, {"": {arm: [row for row in rows if row["arm"] == arm] for arm in _names(rows, "arm")}}
    )


def comparison(pyplot: Any, recipe: Recipe, rows: list[Found]) -> Any:
    """Panels as for `curves` for each arm, with one line per row."""
    return _panels(pyplot, recipe, compared(recipe, rows))


def _names(rows: list[Found], key: str) -> list[str]:
    return list(dict.fromkeys(row[key] for row in rows))


def compared(recipe: Recipe, rows: list[Found]) -> dict[str, dict[str, list[Found]]]:
    """Runs of a comparison by arm and row; of a tuned one, the runs of each row at its best arm."""
    if recipe.tuned:
        best = best_arms(recipe, rows)
        return {"": {f"{name}, {recipe.across} {arm}": _of(rows, name, arm) for name, arm in best.items()}}
    return {
        f"{arm} {recipe.across}".strip(): {name: own for name in _names(rows, "row") if (own := _of(rows, name, arm))}
        for arm in _names(rows, "arm")
    }


def _of(rows: list[Found], name: str, arm: str) -> list[Found]:
    return [row for row in rows if (row["row"], row["arm"]) == (name, arm)]


def _panels(pyplot: Any, recipe: Recipe, groups: dict[str, dict[str, list[Found]]]) -> Any:
    size = (5.2 * len(recipe.panels), 4 * len(groups))
    figure, axes = pyplot.subplots(
        len(groups), len(recipe.panels), figsize=size, constrained_layout=True, squeeze=False
    )
    styles = {
        name: (f"C{at % 10}", ".--" if at >= 10 else ".-")
        for at, name in enumerate(dict.fromkeys(chain(*groups.values())))
    }
    shown = {}
    for line, (title, runs) in zip(axes, groups.items(), strict=True):
        for axis, (across, up) in zip(line, recipe.panels, strict=True):
            for name, own in runs.items():
                color, form = styles[name]
                seeds = [_placed(run["figures"]["points"], across, up) for run in own]
                steps = [step for step in seeds[0] if all(step in seed for seed in seeds)]
                x = [statistics.fmean(seed[step]["x"] for seed in seeds) for step in steps]
                y = np.array([[seed[step].get(up) for step in steps] for seed in seeds], float)
                (shown[name],) = axis.plot(x, y.mean(0), form, lw=1.2, color=color)
                if len(y) > 1:
                    axis.fill_between(x, y.min(0), y.max(0), color=color, alpha=0.15, lw=0)
            axis.set_xlabel(LABELS[across])
            axis.set_ylabel(LABELS[up])
            axis.set_title(title, fontsize=9)
            axis.grid(alpha=0.3)
    figure.legend(shown.values(), shown, fontsize=8, ncols=2 * len(recipe.panels), loc="outside lower center")
    return figure


def _placed(points: list[Found], across: str, up: str) -> dict[int, Found]:
    """Points by the step of their evaluation, with the coordinate `x`.

    Of several held-out evaluations of the same weights only the last is plotted. Training losses belong to
    `evaluated_step`; older files have it as `oldest_step`.
    """
    if across == "step" and not up.startswith("test_"):
        return {_evaluated(point): point | {"x": _evaluated(point)} for point in points}
    newest = {point["step"]: point for point in points}.values()
    return {_evaluated(point): point | {"x": point[across]} for point in newest}


def _evaluated(point: Found) -> int:
    return int(point["evaluated_step" if "evaluated_step" in point else "oldest_step"])


def lines(pyplot: Any, recipe: Recipe, rows: list[Found]) -> Any:
    """One line per arm over the numeric rows, with the deviation over seeds; figures of the paper are dashed."""
    figure, axis = pyplot.subplots(figsize=(6.4, 4.2), constrained_layout=True)
    for arm in dict.fromkeys(row["arm"] for row in rows):
        names = dict.fromkeys(row["row"] for row in rows if row["arm"] == arm)
        values = [[row["figures"] for row in rows if (row["row"], row["arm"]) == (name, arm)] for name in names]
        spread = [statistics.stdev(one) if len(one) > 1 else 0.0 for one in values]
        means = [statistics.fmean(one) for one in values]
        drawn = axis.errorbar([number(name) for name in names], means, spread, fmt="o-", capsize=3, label=arm)
        paper = [(number(name), one[arm]) for name in names if arm in (one := recipe.paper.get(name, {}))]
        if paper:
            axis.plot(*zip(*paper, strict=True), "s--", ms=4, color=drawn[0].get_color(), label=f"{arm}, paper")
    axis.set_xscale("log")
    axis.set_xticks([number(name) for name in dict.fromkeys(row["row"] for row in rows)])
    axis.set_xticklabels(dict.fromkeys(row["row"] for row in rows))
    axis.minorticks_off()
    axis.set_xlabel(recipe.across)
    axis.set_ylabel(recipe.quantity)
    axis.grid(alpha=0.3)
    axis.legend()
    return figure


def number(name: str) -> float:
    """Number in the name of a row: `30K` is 30,000."""
    factor = {"K": 1e3, "M": 1e6}.get(name[-1:], 1.0)
    return float(name.rstrip("KM").replace(",", "")) * factor


def table(pyplot: Any, recipe: Recipe, rows: list[Found]) -> Any:
    """Bars grouped by row, with the standard deviation over seeds; marks show the figures of the paper.

    With a control the bars are differences from it, because only those can be compared between two scales.
    """
    found, label = values(rows), recipe.quantity
    paper = {(name, arm): {0: value} for name, own in recipe.paper.items() for arm, value in own.items()}
    if paired := differences(found, recipe.control):
        found, paper, label = paired, differences(paper, recipe.control), f"{label}: difference from {recipe.control}"
    names, arms = (list(dict.fromkeys(key[at] for key in found)) for at in (0, 1))
    figure, axis = pyplot.subplots(figsize=(max(5.0, 0.55 * len(found) + 2), 4.2), constrained_layout=True)
    width = 0.8 / len(arms)
    for at, arm in enumerate(arms):
        own = [(place, [*found[name, arm].values()]) for place, name in enumerate(names) if (name, arm) in found]
        x = [place + (at - (len(arms) - 1) / 2) * width for place, _ in own]
        spread = [statistics.stdev(one) if len(one) > 1 else 0.0 for _, one in own]
        axis.bar(x, [statistics.fmean(one) for _, one in own], width, yerr=spread, capsize=2, label=arm or recipe.title)
        marks = [(a, paper.get((names[place], arm), {}).get(0)) for a, (place, _) in zip(x, own, strict=True)]
        axis.plot(*zip(*[mark for mark in marks if mark[1] is not None] or [(np.nan, np.nan)], strict=True), "kD")
    axis.plot([], [], "kD", label="paper")
    axis.set_xticks(range(len(names)), names)
    axis.set_ylabel(label)
    axis.axhline(0, color="k", lw=0.8)
    figure.legend(fontsize=8, ncols=3, loc="outside lower center")
    return figure


def densities(pyplot: Any, recipe: Recipe, rows: list[Found]) -> Any:
    """One row of densities per network, the most accurate first."""
    ordered = sorted(rows, key=lambda row: row["figures"]["error"])
    across = max(len(row["figures"]["coordinates"]) for row in rows)
    size = (2.2 * across, 1.8 * len(rows) + 0.6)
    figure, axes = pyplot.subplots(len(rows), across, figsize=size, constrained_layout=True, squeeze=False)
    for line, row in zip(axes, ordered, strict=True):
        for axis in line:
            axis.set_yticks([])
            axis.tick_params(labelsize=6)
        for axis, one in zip(line, row["figures"]["coordinates"], strict=False):
            axis.fill_between(np.linspace(one["from"], one["to"], len(one["density"])), one["density"], alpha=0.6)
        line[0].set_ylabel(f"{row['row']}\n{row['figures']['error']:.1f} % error", fontsize=8)
    figure.supxlabel(f"value of each of the first {across} coordinates of Z", fontsize=9)
    figure.supylabel("density", fontsize=9)
    return figure


def values(rows: list[Found]) -> Values:
    """Results by row and arm, then by seed; multiple figures of one run become separate arms."""
    found: Values = {}
    for row in rows:
        figures = row["figures"] if isinstance(row["figures"], dict) else {row["arm"]: row["figures"]}
        for arm, value in figures.items():
            found.setdefault((row["row"], arm), {})[row["seed"]] = value
    return found


def differences(found: Values, control: str | None) -> Values:
    """Results of the other arms minus that of the control in the same row, for the seeds that both have."""
    paired: Values = {}
    for (name, arm), own in found.items():
        base = found.get((name, control), {}) if control is not None and arm != control else {}
        if pairs := {seed: value - base[seed] for seed, value in own.items() if seed in base}:
            paired[name, arm] = pairs
    return paired


_FORMS: dict[str, Callable[[Any, Recipe, list[Found]], Any]] = {
    "curves": curves,
    "comparison": comparison,
    "lines": lines,
    "table": table,
    "densities": densities,
}
