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


def table(name: str) -> str:
    """Return the table of the result file with this name."""
    formatter = {"wall_clock": _wall_clock_table, "wall_clock_fidelity": _fidelity_table}[name]
    return formatter(json.loads((STORED / f"{name}.json").read_text())["results"])
