"""Fills the tables of the language-model study, in the manual and in the README, from the stored results."""

import json
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from benchmarks.papers.result_pages import spread
from benchmarks.time_to_loss import tables
from gosgd.launch.experiments.report.verdict import format_range

PAGES = (ROOT / "README.md", ROOT / "docs/results/language_model.md")
STORED = ROOT / "benchmarks/results/study"
Record = dict[str, Any]
POWERSGD, THIS_JOB = "DDP PowerSGD", "this job"
"""The names of these rows in the stored results."""


class Case(NamedTuple):
    link: str
    workers: str
    optimizer: str


CASES = {
    "1gbit_equal_adamw": Case("1 Gbit/s", "equal", "AdamW"),
    "120mbit_stragglers_adamw": Case("120 Mbit/s", "stragglers", "AdamW"),
    "1gbit_stragglers_muon": Case("1 Gbit/s", "stragglers", "Muon"),
    "120mbit_equal_muon": Case("120 Mbit/s", "equal", "Muon"),
}


def result_file(case: str, seeds: int) -> Path:
    return STORED / f"{case}_seeds_{seeds}.json"


def verdicts(case: str) -> list[Record]:
    """Return a case's comparison of all rows with one seed, and that of the contenders with three."""
    return [json.loads(result_file(case, seeds).read_text()) for seeds in (1, 3)]


def _rows(case: str) -> dict[str, Record]:
    """Return a case's rows by name, each with as many seeds as it has."""
    return {row["name"]: row for verdict in verdicts(case) for row in verdict["rows"]}


def _winner(case: str) -> str:
    """Return the best row. Both comparisons must agree on it, because `_speedup` merges their ranges."""
    (name,) = {verdict["best"] for verdict in verdicts(case)}
    return str(name)


def _speedup(case: str) -> str:
    """Return a range that holds in both comparisons, because only the first has all baselines."""
    lows, highs = zip(*filter(None, (verdict["speedup_range"] for verdict in verdicts(case))), strict=True)
    return format_range(min(lows), None if None in highs else max(highs))


def _column(case: str) -> dict[str, list[str]]:
    """Return the loss and the steps of each row, followed by the figures that derive from them."""
    rows = _rows(case)
    (ddp,) = json.loads(result_file(CASES[case].optimizer.lower(), 3).read_text())["rows"]
    cells = {}
    for name, row in (rows | {"DDP at equal tokens": ddp}).items():
        label = f"{POWERSGD}, rank {row['exchange']['compress.rank']}" if name == THIS_JOB else name
        cells[label] = [spread(row["scores"], 3), str(row["steps"])]
    for label, name in (("winner's gap to it", _winner(case)), ("GoSGD's gap to it", "GoSGD")):
        cells[label] = [f"{rows[name]['score'] / ddp['score'] - 1:+.1%}", ""]
    return cells | {"winner's speed-up": [_speedup(case), ""]}


def _losses_table(optimizer: str) -> str:
    header, columns = ["test loss"], []
    for name, case in CASES.items():
        if case.optimizer == optimizer:
            header += [f"{case.link}, {case.workers}", "steps"]
            columns.append(_column(name))
    rows = []
    for label in max(columns, key=len):  # only the cases at 120 Mbit/s have a second PowerSGD row
        rows.append([label, *(cell for column in columns for cell in column.get(label, ["", ""]))])
    return report.grid(header, rows)


def _winners_table() -> str:
    rows = []
    for name, case in CASES.items():
        winner = _winner(name)
        losses = [f"{_rows(name)[method]['score']:.2f}" for method in (winner, "GoSGD", POWERSGD)]
        rows.append([", ".join(case), winner, _speedup(name), *losses])
    return report.grid(["case", "winner", "speed-up", "loss", "GoSGD", "PowerSGD"], rows)


def _table(name: str) -> str:
    if name in {case.optimizer for case in CASES.values()}:
        return _losses_table(name)
    return _winners_table() if name == "winners" else tables.table(name)


def filled(page: Path) -> str:
    """Return a page with current tables."""
    return report.filled(page.read_text(), _table)
