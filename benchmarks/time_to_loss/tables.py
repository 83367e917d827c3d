"""The tables of the results, for the terminal and for docs/time_to_loss.md."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common import report
from benchmarks.time_to_loss.results import Row
from benchmarks.time_to_loss.trial import ENGINES, SCENARIOS

PAGE = Path(__file__).parents[2] / "docs" / "time_to_loss.md"
Table = tuple[list[str], list[list[str]]]
_ADVANTAGES = {
    "unequal": "; the others do not divide the batch by speed",
    "slow_link": "; gosgd sends {bits} bits per weight, the others 32",
}
"""What favours gosgd in a scenario. The README says it in the same row as the times."""
_BITS = {"int8": 8, "bfloat16": 16, "float16": 16, "float32": 32}


def label(row: Row) -> str:
    """Return the name of a row's engine, with the rate of gosgd."""
    name = ENGINES[row["engine"]]
    rho = row["options"].get("rho")
    if rho is None:
        return name
    return f"{name}, rho auto" if rho == "auto" else f"{name}, rho {rho:g}"


def _mean(row: Row, figure: str) -> float:
    return statistics.fmean(run[figure] for run in row["runs"])


def _has_reached(row: Row) -> bool:
    return all(run["reached"] for run in row["runs"])


def _seconds(row: Row) -> str:
    mean = _mean(row, "seconds")
    if not _has_reached(row):
        missed = [run for run in row["runs"] if not run["reached"]]
        worst = max(missed, key=lambda run: run["loss"] - run["target"])
        return f"> {mean:.1f} (not reached in {len(missed)}; loss {worst['loss']:.3f} for {worst['target']:.3f})"
    if len(row["runs"]) == 1:
        return f"{mean:.1f}"
    return f"{mean:.1f} ± {statistics.stdev(run['seconds'] for run in row['runs']):.1f}"


def ratio(row: Row, baseline: Row | None) -> str:
    """Format the time of a row divided by that of a baseline, over the seeds that both have."""
    if baseline is None:
        return ""
    others = {run["seed"]: run for run in baseline["runs"]}
    pairs = [(run, others[run["seed"]]) for run in row["runs"] if run["seed"] in others]
    reached = all(run["reached"] for run, _ in pairs)
    baseline_reached = all(other["reached"] for _, other in pairs)
    if not pairs or not (reached or baseline_reached):
        return ""
    bound = "> " if not reached else "< " if not baseline_reached else ""
    return f"{bound}{sum(run['seconds'] for run, _ in pairs) / sum(other['seconds'] for _, other in pairs):.2f}"


def _fastest(rows: Sequence[Row]) -> Row | None:
    return min(rows, key=lambda row: _mean(row, "seconds"), default=None)


def times(rows: Sequence[Row], scenario: str) -> Table:
    """Return the times in a scenario. With kills they are compared with those of undisturbed workers."""
    own = [row for row in rows if row["scenario"] == scenario]
    header = ["engine", "seeds", "seconds"]
    lines = [[label(row), str(len(row["runs"])), _seconds(row)] for row in own]
    if SCENARIOS[scenario].kills:
        header += ["relative to no kills"]
        undisturbed = {label(row): row for row in rows if row["scenario"] == "equal"}
        for row, line in zip(own, lines, strict=True):
            line.append(ratio(row, undisturbed.get(label(row))))
        return header, lines
    header += ["relative to DDP", "relative to the best other engine"]
    ddp = _fastest([row for row in own if row["engine"] == "ddp"])
    best_other = _fastest([row for row in own if row["engine"] != "gosgd"])
    for row, line in zip(own, lines, strict=True):
        line += [ratio(row, ddp), ratio(row, best_other) if row["engine"] == "gosgd" else ""]
    return header, lines


def headline(rows: Sequence[Row]) -> Table:
    """Return the table of the README: the seconds of each engine in each scenario, for gosgd with `rho: auto`."""
    names = [f"{ENGINES['gosgd']}, rho auto", *(name for engine, name in ENGINES.items() if engine != "gosgd")]
    wire_dtype = next((row["options"]["wire_dtype"] for row in rows if "wire_dtype" in row["options"]), "float32")
    lines = []
    for key, scenario in SCENARIOS.items():
        seconds = {label(row): _seconds(row) for row in rows if row["scenario"] == key}
        title = scenario.title + _ADVANTAGES.get(key, "").format(bits=_BITS[wire_dtype])
        lines.append([title, *(seconds.get(name, "not run") for name in names)])
    return ["four workers", *names], lines


def settings(rows: Sequence[Row]) -> Table:
    """Return the settings that the search has chosen, and how well the padding has held."""
    header = ["scenario", "engine", "learning rate", "options", "steps of the schedules", "overruns", "stretch"]
    lines = []
    for row in rows:
        options = [f"{name} {value}" for name, value in row["options"].items() if name != "rho"]
        if row["options"].get("rho") == "auto":
            options.append(f"chose rho {_mean(row, 'rho'):.2f}")
        steps = ", ".join(str(run["steps"]) for run in row["runs"])
        padding = [f"{100 * _mean(row, 'overruns'):.1f} %", f"{_mean(row, 'stretch'):.3f}"]
        lines.append([row["scenario"], label(row), f"{row['lr']:g}", ", ".join(options), steps, *padding])
    return header, lines


def show(rows: Sequence[Row]) -> None:
    """Print all tables."""
    for name, scenario in SCENARIOS.items():
        header, lines = times(rows, name)
        if lines:
            print(f"\n{scenario.title}\n{report.table(header, lines)}")
    print(f"\n{report.table(*settings(rows))}")


def _setup(document: dict[str, Any]) -> Table:
    given = document["settings"]
    results = document["results"]
    targets = {run["seed"]: run["target"] for row in results["rows"] for run in row["runs"]}
    lines = [
        ["text", results["text"] or "Python's standard library"],
        ["model", f"{given['layers']} layers, width {given['width']}, {results['parameters']:,} parameters"],
        ["batch of a worker", f"{given['batch']} sequences of {given['context']} bytes"],
        ["optimizer", f"{given['optimizer']}, {given['warmup']} steps of warm-up"],
        ["padded step", f"{given['step_ms']:g} ms"],
        ["slow link", f"{results['link_mbits_per_s']:.1f} Mbit/s"],
        ["steps of DDP", str(given["steps"])],
        ["target of each seed", ", ".join(f"{target:.3f}" for target in targets.values()) + " nats per byte"],
        ["held-out bytes", f"{given['test_tokens']:,}"],
        ["periods tried", given["periods"].replace(",", ", ")],
        ["machine", report.describe(document["machine"])],
    ]
    return ["setting", "value"], lines


def filled(page: str, document: dict[str, Any]) -> str:
    """Return the page with the tables of a JSON file of this benchmark."""
    rows = document["results"]["rows"]
    made = {name: times(rows, name) for name in SCENARIOS}
    made |= {"setup": _setup(document), "settings": settings(rows)}
    parts = {name: report.grid(*table) for name, table in made.items()}
    plot = document["settings"]["plot"]
    parts["plot"] = f"![Held-out loss over time in each scenario](../benchmarks/results/{plot})" if plot else ""
    return report.filled(page, parts.__getitem__)
