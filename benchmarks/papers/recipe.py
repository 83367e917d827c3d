"""Recipes: a figure or table of a paper as a `gosgd train` job with variations.

Rows, arms and scales change the job as the variants of a sweep do. A recipe with `like` is merged into the named recipe
in the same way.
"""

import math
import statistics
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

import yaml
from pydantic import Field

from gosgd.configs.schema_base import Config
from gosgd.launch.experiments.sweep.combinations import merge_settings
from gosgd.utils.errors import UserError

RECIPES = Path(__file__).parent / "recipes"
_OWN = ("title", "source", "claim", "paper", "reported", "text", "runs_of", "like")
"""Keys that `like` does not inherit."""
SCALES = ("smoke", "cpu", "paper")
VALIDATION = {"data": {"held_out": "validation"}}

Settings = dict[str, Any]
Scale = Literal["smoke", "cpu", "paper"]


def _single() -> dict[str, Settings]:
    return {"": {}}


class Extent(Config):
    """Size of a recipe at one scale.

    Attributes:
        seeds: number of seeds, each with a run of every arm in every row.
        rows: names of the rows; all by default.
        arms: names of the arms; all by default.
        change: change of the job, applied before those of row and arm.
        over: change of the job, applied after those of row and arm.
        less: description of the reductions compared with the paper.
    """

    seeds: int = Field(default=1, ge=1)
    rows: list[str] | None = None
    arms: list[str] | None = None
    change: Settings = Field(default_factory=dict)
    over: Settings = Field(default_factory=dict)
    less: str = ""


class Search(Config):
    """Hyperparameter search on validation data, with one run of the first seed per candidate.

    The control is searched first, and the other arms start from its best candidate.

    Attributes:
        change: change of the job that shortens these runs, applied before that of the scale.
        candidates: changes of the job by arm and label.
    """

    change: Settings = Field(default_factory=dict)
    candidates: dict[str, dict[str, Settings]]


class Reported(Config):
    """Figures of the paper with another measure than the recipe.

    Attributes:
        what: description of the measure.
        figures: figures by row and arm.
    """

    what: str
    figures: dict[str, dict[str, float]]


class Recipe(Config):
    """One figure or table.

    Attributes:
        title: title of the page.
        source: paper, number and section.
        claim: statement of the paper, or what a comparison of our own measures.
        like: recipe whose settings this one inherits and changes.
        shows: `curves` of evaluations during training, `comparison` of the rows by their curves at each arm, `table` of
            rows and arms, `lines` of arms over numeric rows, `densities` of neurons, or `simulation` of the consensus
            error.
        measure: name of a function in `MEASURES`, or in `WITHOUT_RUN`.
        unit: unit of the measure.
        better: whether `high` or `low` values are better.
        panels: quantities of the y and x axis of each panel, for curves.
        across: quantity that differs between rows.
        job: configuration at the size of the paper.
        rows, arms: changes of the job by name.
        control: arm (in a comparison: row) with which the others are compared, paired by seed.
        tuned: in a comparison, whether the arms are values of a hyperparameter, of which each row uses the best one on
            validation data.
        search: selects the hyperparameters of each arm before its first run.
        also: other recipes, each with the arms whose models are also evaluated with its measure.
        paper: figures of the paper by row and arm.
        reported: figures of the paper with another measure, shown in a separate table.
        runs_of: recipe whose runs this one reuses.
        scales: size of the runs by scale.
        text: remark below the results at the scale `cpu`.
    """

    title: str
    source: str
    claim: str
    like: str | None = None
    shows: Literal["curves", "comparison", "table", "lines", "densities", "simulation"]
    measure: str = "accuracy"
    unit: str = "%"
    better: Literal["high", "low"] = "high"
    panels: list[tuple[str, str]] = Field(default_factory=list)
    across: str = ""
    job: Settings = Field(default_factory=dict)
    rows: dict[str, Settings] = Field(default_factory=_single)
    arms: dict[str, Settings] = Field(default_factory=_single)
    control: str | None = None
    tuned: bool = False
    search: Search | None = None
    also: dict[str, list[str]] = Field(default_factory=dict)
    paper: dict[str, dict[str, float]] = Field(default_factory=dict)
    reported: Reported | None = None
    runs_of: str | None = None
    scales: dict[Scale, Extent]
    text: str = ""

    @property
    def final(self) -> Literal["accuracy", "loss"]:
        """Figure of the final model that a comparison shows."""
        return "accuracy" if self.better == "high" else "loss"

    @property
    def quantity(self) -> str:
        """Measure with its unit."""
        named = {
            "seconds": "seconds of 100 steps",
            "binary": f"accuracy, {self.unit}",
            "cpu_seconds": "CPU seconds of 100 steps",
            "consensus_ratio": "consensus error of GoSGD divided by that of PerSyn",
        }
        return named.get(self.measure, f"{self.measure}, {self.unit}")


class Task(NamedTuple):
    """One run of a recipe.

    Attributes:
        candidate: label of the hyperparameters, if this is a run of the search.
        also: names of further measures.
    """

    row: str
    arm: str
    seed: int
    settings: Settings
    workers: int
    candidate: str = ""
    also: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """Name of the run directory."""
        words = "-".join(filter(None, (self.row, self.arm, self.candidate, str(self.seed))))
        return "".join(letter if letter.isalnum() or letter in ".-" else "_" for letter in words)

    def with_change(self, change: Settings) -> Task:
        """The same run with a change of its job."""
        return self._replace(settings=merge_settings(self.settings, change))


def names() -> list[str]:
    """Names of all recipes."""
    return sorted(path.stem for path in RECIPES.glob("*.yaml"))


def read(name: str) -> Recipe:
    """Read a recipe.

    Raises:
        UserError: the recipe does not exist.
        ValueError: the recipe is invalid.
    """
    # Not strict: YAML has lists instead of tuples.
    return Recipe.model_validate(_written(name), strict=False)


def _written(name: str) -> Settings:
    path = RECIPES / f"{name}.yaml"
    if not path.is_file():
        raise UserError(f"got recipe {name!r}, expected one of {', '.join(names())}")
    own: Settings = yaml.safe_load(path.read_text())
    if "like" not in own:
        return own
    return merge_settings({key: value for key, value in _written(own["like"]).items() if key not in _OWN}, own)


def tasks(recipe: Recipe, scale: str) -> Iterator[Task]:
    """Runs of a recipe at a scale, before any search. Arms take turns, so that the machine's load affects all."""
    extent = recipe.scales[scale]  # type: ignore[index]
    for seed in range(extent.seeds):
        for row in extent.rows or recipe.rows:
            for arm in extent.arms or recipe.arms:
                yield _task(recipe, scale, row, arm, seed, recipe.job)


def candidates(recipe: Recipe, scale: str, row: str, arm: str, inherited: Settings) -> list[Task]:
    """Runs of the search for one arm, on top of the `inherited` hyperparameters of the control."""
    assert recipe.search is not None
    job = merge_settings(merge_settings(recipe.job, recipe.search.change), VALIDATION)
    base = _task(recipe, scale, row, arm, 0, job).with_change(inherited)
    return [
        base.with_change(change)._replace(candidate=label, also=())
        for label, change in recipe.search.candidates[arm].items()
    ]


def best_candidate(recipe: Recipe, runs: Iterable[Mapping[str, Any]]) -> str | None:
    """Label of the best of these runs of a search, or None if all have diverged."""
    results = {str(run["candidate"]): run["figures"] for run in runs if run["figures"] is not None}
    ranked = sorted(results, key=results.__getitem__, reverse=recipe.better == "high")
    return ranked[0] if ranked else None


def _task(recipe: Recipe, scale: str, row: str, arm: str, seed: int, settings: Settings) -> Task:
    extent = recipe.scales[scale]  # type: ignore[index]
    for change in (extent.change, recipe.rows[row], recipe.arms[arm], extent.over):
        settings = merge_settings(settings, change)
    settings = settings | {"name": "thesis", "seed": seed}
    also = tuple(read(name).measure for name, arms in recipe.also.items() if arm in arms)
    return Task(row, arm, seed, settings, settings.get("run", {}).get("workers", 1), also=also)


def best_arms(recipe: Recipe, rows: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Arm of each row with the best mean of the final figure; an arm with a diverged run is the worst."""
    sign = -1 if recipe.better == "high" else 1
    costs: dict[str, dict[str, list[float]]] = {}
    for run in rows:
        cost = sign * run["figures"][recipe.final]
        costs.setdefault(run["row"], {}).setdefault(run["arm"], []).append(math.inf if math.isnan(cost) else cost)
    return {row: min(own, key=lambda arm: statistics.fmean(own[arm])) for row, own in costs.items()}
