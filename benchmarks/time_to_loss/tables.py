"""Formats the stored results of the jobs in this folder as Markdown tables."""

from __future__ import annotations

import json
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from benchmarks.papers.result_pages import spread
from benchmarks.simulation.time_to_accuracy import mean_and_deviation

STORED = ROOT / "benchmarks/results"
_STRAGGLERS = " with stragglers"
Records = list[dict[str, Any]]


def _stored(name: str) -> Records:
    records: Records = json.loads((STORED / f"{name}.json").read_text())["results"]
    return records


def _label(variant: str) -> str:
    """Name a variant after its tuned settings. Without an outer optimizer, Streaming DiLoCo only averages."""
    return variant.replace("Streaming DiLoCo", "compressed PerSyn")


def _cell(runs: Records, key: str, digits: int) -> str:
    return spread([run[key] for run in runs], digits)


def _sweep_table(variants: Records) -> str:
    rows = []
    for variant in variants:
        runs = variant["runs"]
        times = [time for run in runs if isinstance(time := run["simulated_seconds_to_target"], float)]
        duration = f"{fmean(run['simulated_seconds'] for run in runs):.0f}"
        rows.append(
            [
                _label(variant["method"]),
                _cell(runs, "loss", 3),
                duration,
                mean_and_deviation(times, len(runs), digits=0),
            ]
        )
    return report.grid(["method", "final loss", "seconds", "seconds to target"], rows)


def _wall_clock_table(with_steps: bool) -> str:
    real = _stored("wall_clock")
    columns = ["seconds", "test loss", "steps"][: 3 if with_steps else 2]

    def cells(variant: str) -> list[str]:
        runs = [run for run in real if run["method"] == variant]
        return [_cell(runs, "seconds", 0), _cell(runs, "loss", 3), str(runs[0]["steps"])][: len(columns)]

    methods = dict.fromkeys(run["method"].removesuffix(_STRAGGLERS) for run in real)
    rows = [[_label(method), *cells(method), *cells(method + _STRAGGLERS)] for method in methods]
    return report.grid(["method", *columns, "stragglers: seconds", *columns[1:]], rows)


def _fidelity_table(records: Records) -> str:
    rows = []
    for round_trip_ms in sorted({run["round_trip_ms"] for run in records}):
        runs = [run for run in records if run["round_trip_ms"] == round_trip_ms]
        losses = [_cell(runs, key, 3) for key in ("loss", "simulated_loss")]
        megabytes = [f"{fmean(run[key] for run in runs) / 1e6:.1f}" for key in ("sent_bytes", "simulated_sent_bytes")]
        rows.append([f"{round_trip_ms:g} ms", _cell(runs, "seconds", 0), *losses, *megabytes])
    return report.grid(["round trip", "seconds", "test loss", "simulated", "MB sent", "simulated"], rows)


def table(name: str) -> str:
    if name in ("wall_clock", "headline"):
        return _wall_clock_table(with_steps=name == "wall_clock")
    if name == "wall_clock_fidelity":
        return _fidelity_table(_stored(name))
    return _sweep_table(_stored(name))
