"""Formats the stored results of the wall-clock comparison as Markdown tables."""

import json
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from benchmarks.papers.result_pages import spread

STORED = ROOT / "benchmarks/results"
_STRAGGLERS = " with stragglers"
Records = list[dict[str, Any]]


def _label(variant: str) -> str:
    """Name a variant after its tuned settings. Without an outer optimizer, Streaming DiLoCo only averages."""
    return variant.replace("Streaming DiLoCo", "compressed PerSyn")


def _cell(runs: Records, key: str, digits: int) -> str:
    return spread([run[key] for run in runs], digits)


def _wall_clock_table(records: Records) -> str:
    def cells(variant: str) -> list[str]:
        runs = [run for run in records if run["method"] == variant]
        return [_cell(runs, "seconds", 0), _cell(runs, "loss", 3), str(runs[0]["steps"])]

    methods = dict.fromkeys(run["method"].removesuffix(_STRAGGLERS) for run in records)
    rows = [[_label(method), *cells(method), *cells(method + _STRAGGLERS)] for method in methods]
    return report.grid(["method", "seconds", "test loss", "steps", "stragglers: seconds", "test loss", "steps"], rows)


def _fidelity_table(records: Records) -> str:
    rows = []
    for round_trip_ms in sorted({run["round_trip_ms"] for run in records}):
        runs = [run for run in records if run["round_trip_ms"] == round_trip_ms]
        losses = [_cell(runs, key, 3) for key in ("loss", "simulated_loss")]
        megabytes = [f"{fmean(run[key] for run in runs) / 1e6:.1f}" for key in ("sent_bytes", "simulated_sent_bytes")]
        rows.append([f"{round_trip_ms:g} ms", _cell(runs, "seconds", 0), *losses, *megabytes])
    return report.grid(["round trip", "seconds", "test loss", "simulated", "MB sent", "simulated"], rows)


def _stragglers_table(records: Records) -> str:
    methods = dict.fromkeys(run["method"] for run in records)
    rows = []
    for link in dict.fromkeys(run["simulate.bandwidth"] for run in records):
        row = [link.replace("Mbit", " Mbit")]
        for method in methods:
            runs = [run for run in records if (run["simulate.bandwidth"], run["method"]) == (link, method)]
            row += [_cell(runs, "loss", 3), _cell(runs, "seconds", 0)]
        rows.append(row)
    titles = [title for method in methods for title in (f"{method}: test loss", "seconds")]
    return report.grid(["link", *titles], rows)


def table(name: str) -> str:
    """Return the table of the result file with this name."""
    formatters = {
        "wall_clock": _wall_clock_table,
        "wall_clock_fidelity": _fidelity_table,
        "wall_clock_stragglers": _stragglers_table,
    }
    return formatters[name](json.loads((STORED / f"{name}.json").read_text())["results"])
