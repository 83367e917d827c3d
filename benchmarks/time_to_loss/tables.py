"""The tables of the results, for the terminal and for this benchmark's README.md."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common import report
from benchmarks.time_to_loss.comparisons import USUAL_BATCHES
from benchmarks.time_to_loss.search import Row
from benchmarks.time_to_loss.trial import ENGINES, SCENARIOS

PAGE = Path(__file__).with_name("README.md")
OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
_SHORT_NAMES = ENGINES | {"diloco": "DiLoCo", "isoloco": "orthogonal DiLoCo"}
Table = tuple[list[str], list[list[str]]]


def select(rows: Iterable[Row], **values: Any) -> list[Row]:
    """Return the rows that have these values."""
    return [row for row in rows if all(row[key] == value for key, value in values.items())]


def _distinct(rows: Iterable[Row], *keys: str) -> list[dict[str, Any]]:
    combinations = dict.fromkeys(tuple(row[key] for key in keys) for row in rows)
    return [dict(zip(keys, values, strict=True)) for values in combinations]


def seconds(row: Row) -> str:
    """Format the time to the target, or its lower bound."""
    return f"{'' if row['reached'] else '> '}{row['seconds']:.0f}"


def times(rows: Sequence[Row]) -> Table:
    """Return the seconds of every engine, with its best setting and the runs from which they follow."""
    lines = []
    for row in select(rows, table="times"):
        names = [SCENARIOS[row["scenario"]].title, OPTIMIZERS[row["optimizer"]], ENGINES[row["engine"]]]
        runs = ", ".join(f"{loss:.3f} after {steps:,}" for steps, _, loss in row["runs"][0])
        lines.append([*names, seconds(row), _setting(row), runs])
    return ["scenario", "optimizer", "engine", "seconds", "best setting", "loss after steps"], lines


def _setting(row: Row) -> str:
    return ", ".join(f"{name} {value}" for name, value in {"lr": row["lr"], **row["options"]}.items())


def gaps(rows: Sequence[Row], parameters: dict[str, int], batch: int) -> Table:
    """Return the loss above DDP's after the same number of samples, for each seed."""
    own = select(rows, table="gaps")
    engines = [one["engine"] for one in _distinct(own, "engine")]
    lines = []
    for line in _distinct(own, "large", "scenario", "optimizer", "workers", "batches"):
        found = {row["engine"]: row for row in select(own, **line)}
        target = next(iter(found.values()))["target"]
        cells = [", ".join(f"{gap:+.3f}" for gap in found[name]["gaps"]) if name in found else "" for name in engines]
        size = f"{parameters['large' if line['large'] else 'small'] / 1e6:.1f}M"
        link = str(SCENARIOS[line["scenario"]].link or "one host")
        workers = str(line["workers"]), f"{batch * line['batches'] / line['workers']:g}"
        lines.append([size, link, OPTIMIZERS[line["optimizer"]], *workers, f"{target:.3f}", *cells])
    header = ["parameters", "copies per step", "optimizer", "workers", "batch of each", "loss of DDP"]
    return [*header, *(_SHORT_NAMES[name] for name in engines)], lines


def confirmations(rows: Sequence[Row]) -> Table:
    """Return the runs in real time beside the same runs in simulated time."""
    lines = []
    for row in rows:
        if "real" in row:
            runs = row["simulated"], row["real"]
            cells = [*(f"{run['seconds']:.0f}" for run in runs), *(f"{run['loss']:.3f}" for run in runs)]
            lines.append([SCENARIOS[row["scenario"]].title, _SHORT_NAMES[row["engine"]], *cells])
    return ["scenario", "engine", "seconds, simulated", "real", "loss, simulated", "real"], lines


def _setup(document: dict[str, Any]) -> Table:
    given = document["settings"]
    results = document["results"]
    targets = [
        f"{row['target']:.3f} with {OPTIMIZERS[row['optimizer']]} at a learning rate of {row['lr']:g}"
        for row in select(results["rows"], table="target", large=False, batches=USUAL_BATCHES)
    ]
    lines = [
        ["text", given["text"] or "the source files of Python's standard library, as bytes"],
        [
            "model",
            f"GPT with {given['layers']} layers, width {given['width']}, {results['parameters']['small']:,} parameters",
        ],
        ["step of all workers", f"{4 * given['batch']} sequences of {given['context']} bytes, {given['step_ms']:g} ms"],
        ["steps of DDP", f"{given['steps']:,}, of which {given['warmup']} are the warm-up"],
        ["target in nats per byte", "; ".join(targets)],
        ["held-out bytes", f"{given['test_tokens']:,}"],
        ["seeds", given["seeds"]],
        [
            "machine of the real runs",
            f"{document['machine']['cpu']}, {document['machine']['cpus']} CPUs, torch {document['machine']['torch']}",
        ],
    ]
    return ["setting", "value"], lines


def all_tables(results: dict[str, Any], batch: int) -> dict[str, Table]:
    """Return the tables of the results by name."""
    rows = results["rows"]
    made = {table.__name__: table(rows) for table in (times, confirmations)}
    return made | {"gaps": gaps(rows, results["parameters"], batch)}


def filled(page: str, document: dict[str, Any]) -> str:
    """Return a page with the tables of a JSON file of this benchmark."""
    made = all_tables(document["results"], document["settings"]["batch"]) | {"setup": _setup(document)}
    return report.filled(page, lambda name: report.grid(*made[name]))
