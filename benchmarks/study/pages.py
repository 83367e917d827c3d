"""Fills the tables of the language-model study, in the manual and in the README, from the stored results."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from benchmarks.papers.result_pages import spread
from benchmarks.time_to_loss import tables

PAGES = (ROOT / "README.md", ROOT / "docs/results/language_model.md")
STORED = ROOT / "benchmarks/results/study"
CASES = {
    "1gbit_equal_adamw": "1 Gbit/s, equal workers",
    "120mbit_stragglers_adamw": "120 Mbit/s, stragglers",
}
_LABELS = {"this job": "DDP PowerSGD, rank 8"}
Record = dict[str, Any]


def result_file(case: str, seeds: int) -> Path:
    return STORED / f"{case}_seeds_{seeds}.json"


def verdicts(case: str) -> list[Record]:
    """Return a case's comparison of all rows with one seed, and that of the contenders with three."""
    return [json.loads(result_file(case, seeds).read_text()) for seeds in (1, 3)]


def _speedup(case: str) -> str:
    """Return a range that holds in both comparisons, because only the first has all baselines."""
    lows, highs = zip(*filter(None, (verdict["speedup_range"] for verdict in verdicts(case))), strict=True)
    return f"{math.floor(10 * min(lows)) / 10} to {math.ceil(10 * max(highs)) / 10}"  # round outwards


def _losses_table() -> str:
    columns = [{row["name"]: row for verdict in verdicts(case) for row in verdict["rows"]} for case in CASES]

    def cells(row: Record | None) -> list[str]:
        return ["", ""] if row is None else [spread(row["scores"], 3), str(row["steps"])]

    names = dict.fromkeys(name for column in columns for name in column)
    rows = [[_LABELS.get(name, name), *(c for column in columns for c in cells(column.get(name)))] for name in names]
    rows.append(["winner's speed-up", *(cell for case in CASES for cell in (_speedup(case), ""))])
    (ddp,) = json.loads(result_file("adamw", 3).read_text())["rows"]
    rows.append(["DDP at equal tokens", *cells(ddp) * len(CASES)])
    for name in ("async_diloco", "GoSGD"):
        gaps = (f"{column[name]['score'] / ddp['score'] - 1:+.1%}" for column in columns)
        rows.append([f"gap of {name} to it", *(cell for gap in gaps for cell in (gap, ""))])
    return report.grid(["test loss", *(title for label in CASES.values() for title in (label, "steps"))], rows)


def filled(page: Path) -> str:
    """Return a page with current tables."""
    return report.filled(page.read_text(), lambda name: _losses_table() if name == "study" else tables.table(name))
