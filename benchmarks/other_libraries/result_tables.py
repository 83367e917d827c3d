"""Tables of the comparison with other libraries, and the ratios of gosgd to the best of them."""

from collections.abc import Callable
from typing import Any

from benchmarks.common import report
from benchmarks.common.report import Spread, grid, spread, table
from benchmarks.other_libraries.engine_table import BY_NAME
from benchmarks.other_libraries.job_processes import FINISHED

PLAIN = "plain"
SLOW = "slow"
KILLED = "killed"
SCENARIOS = {
    PLAIN: "all workers alike",
    SLOW: "a step of the last worker takes five times as long",
    KILLED: "the last worker is killed (SIGKILL) after a third of its steps",
}

Runs = list[dict[str, Any]]
"""Results of `job_figures.figures`, one per round."""
Measure = Callable[[Runs], Spread | None]


def _of(name: str) -> Measure:
    """Measure that reads one figure; None if a round did not reach it."""

    def measure(runs: Runs) -> Spread | None:
        found = [run[name] for run in runs if run.get(name) is not None]
        return spread(found) if found and len(found) == len(runs) else None

    return measure


def step_over_none(runs: Runs) -> Spread | None:
    """Step time with the engine relative to the same worker without exchange."""
    found = [engine / plain for run in runs for plain, engine in run.get("turns", [])]
    return spread(found) if found else None


STEP = "step over none"
SAMPLES = "samples/s"
TARGET = "s to the target"
GAP = "longest gap, s"
KEPT = "samples/s kept"
SCALE: dict[str, tuple[Measure, int, Callable[..., str]]] = {
    STEP: (step_over_none, 3, min),
    SAMPLES: (_of("samples_per_s"), 0, max),
    TARGET: (_of("target_s"), 2, min),
    GAP: (_of("longest_gap_s"), 3, min),
    KEPT: (_of("kept"), 3, max),
}
"""For each column its measure, its number of digits, and the function that selects the best value."""
COLUMNS = {PLAIN: [STEP, SAMPLES, TARGET], SLOW: [SAMPLES, KEPT, TARGET], KILLED: [GAP, TARGET]}
COMPARED = {
    PLAIN: [STEP, SAMPLES],
    SLOW: [SAMPLES, TARGET],
}
"""Columns in which `gosgd` is compared with the best library."""


def counted(scenario: str, runs: Runs) -> Runs:
    """Runs without those of `killed` that ended before the last worker had made enough steps to be killed."""
    return [run for run in runs if scenario != KILLED or run["outcome"] != FINISHED or "steps_after" in run]


def show(scenario: str, model: str, found: dict[str, Runs], skipped: dict[str, str]) -> str:
    """A scenario's table for one model."""
    rounds = max((len(runs) for runs in found.values()), default=0)
    return f"{model}, {SCENARIOS[scenario]}; {rounds} rounds\n{table(*lines(scenario, found, skipped))}"


def lines(scenario: str, found: dict[str, Runs], skipped: dict[str, str]) -> tuple[list[str], list[list[str]]]:
    """Header and rows of a scenario's table."""
    columns = COLUMNS[scenario]
    header = ["engine", *columns, "exchanges per step", "outcome"]
    rows = []
    for name, all_runs in found.items():
        runs = counted(scenario, all_runs)
        cells = [_cell(column, runs) for column in columns]
        met = _of("met_per_step")(runs)
        outcomes = [run["outcome"] for run in runs]
        told = " / ".join(f"{outcome} ({outcomes.count(outcome)})" for outcome in dict.fromkeys(outcomes))
        rows.append([BY_NAME[name].described, *cells, "" if met is None else f"{met.median:.3f}", told])
    rows += [[BY_NAME[name].described, *["" for _ in columns], "", "skipped"] for name in skipped]
    return header, rows


def filled(page: str, document: dict[str, Any]) -> str:
    """Fill the tables `<!-- SCENARIO MODEL -->` of a page from the JSON document of a run."""
    found = document["results"]

    def shown(name: str) -> str:
        scenario, model = name.split()
        runs = found["runs"][scenario][model]
        return grid(*lines(scenario, runs, found["skipped"]))

    return report.filled(page, shown)


def comparison(scenario: str, found: dict[str, Runs]) -> str:
    """A sentence that compares `gosgd` with the best library; it is empty if one of the two did not run."""
    if scenario == KILLED:
        return "These times depend on each library's timeout; benchmarks.faults.recovery_time compares tuned ones."
    parts = [
        f"{what}: {'not in every round' if ratio is None else f'{ratio:.2f}'}"
        for what, ratio in ratios_to_the_best(scenario, found).items()
    ]
    return f"`gosgd` relative to the best library: {'; '.join(parts)}." if parts else ""


def _cell(column: str, runs: Runs) -> str:
    measure, digits, _ = SCALE[column]
    value = measure(runs)
    return "-" if value is None else value.text(digits)


def ratios_to_the_best(scenario: str, found: dict[str, Runs]) -> dict[str, float | None]:
    """Ratio of `gosgd` to the best library in each compared column; None if `gosgd` has no value in some round."""
    if "gosgd" not in found:
        return {}
    made = {}
    for column in COMPARED[scenario]:
        measure, _, best = SCALE[column]
        others = {
            name: value.median
            for name, runs in found.items()
            if not BY_NAME[name].is_own and (value := measure(runs)) is not None
        }
        if not others:
            continue
        own = measure(found["gosgd"])
        name = best(others, key=lambda name: others[name])
        made[f"{column} ({BY_NAME[name].described})"] = None if own is None else own.median / others[name]
    return made


def add_kept_share(slowed: Runs, plain: Runs) -> None:
    """Add to each slowed run its samples per second relative to the undisturbed run of the same round."""
    usual = [run.get("samples_per_s") for run in plain]
    for run, before in zip(slowed, usual, strict=False):
        if run.get("samples_per_s") and before:
            run["kept"] = run["samples_per_s"] / before


def reasons(found: dict[str, dict[str, dict[str, Runs]]], skipped: dict[str, str]) -> str:
    """Reasons of skipped engines, and the messages of jobs that failed or hung."""
    lines = [f"skipped: {BY_NAME[name].described}: {reason}" for name, reason in skipped.items()]
    for scenario, models in found.items():
        for model, engines in models.items():
            for name, runs in engines.items():
                told = dict.fromkeys(f"{run['outcome']}: {run['said']}" for run in runs if run["said"])
                lines += [f"{scenario}, {model}, {BY_NAME[name].described} {one}" for one in told]
    return "\n".join(lines)
