"""Processor time per byte that a worker sends, computed from the results of `speed.exchange` and `speed.hosts`."""

import argparse
import json
import statistics
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import command_line, report
from benchmarks.common.report import spread
from benchmarks.speed.exchange import ratios
from benchmarks.speed.hosts import RATES as HOST_RATES
from benchmarks.speed.hosts import WIRES

RESULTS = Path(__file__).parents[1] / "results"
PAGE = Path(__file__).parents[1] / "README.md"


def _read(name: str) -> Any:
    return json.loads((RESULTS / name).read_text())["results"]


def _step(found: dict[str, Any], variant: str) -> float:
    return spread(value for row in found["variants"][variant]["step_s"] for value in row).median


def _extra(found: dict[str, Any], variant: str) -> float:
    """Seconds that a variant adds to a step, from the relative step time that its benchmark prints."""
    return (ratios(found, variant).median - 1) * _step(found, "none")


class Row(NamedTuple):
    """A measured step: the bytes sent, and the seconds more than without exchange."""

    sent: float
    extra_s: float


def _rows() -> dict[str, list[Row]]:
    """Measurements with one worker per processor, by kind of exchange."""
    found: dict[str, list[Row]] = defaultdict(list)
    for name in ("exchange_7m.json", "exchange_25m.json"):
        for one in _read(name)["exchange"]:
            if one["workers"] != 2:
                continue
            size = 4.0 * one["parameters"]
            for variant, lists in one["variants"].items():
                extra = _extra(one, variant)
                if variant.startswith("gossip "):
                    merged = statistics.fmean(value for row in lists["merged"] for value in row)
                    found["gossip"].append(Row(merged * size, extra))
                elif variant in ("ddp", "persyn"):
                    period = 10 if variant == "persyn" else 1
                    found["collective"].append(Row(size / period, extra))
    one = _read("hosts.json")["cost"]
    for wire in WIRES:
        size = one["parameters"] * (4.0 if wire == "float32" else 2.0)
        for rate in HOST_RATES:
            lists = one["variants"][f"{wire} {rate}"]
            merged = statistics.fmean(value for row in lists["merged"] for value in row)
            extra = _extra(one, f"{wire} {rate}")
            found["gossip over hosts"].append(Row(merged * size, extra))
    found["collective over hosts"].append(Row(4.0 * one["parameters"], _extra(one, "ddp")))
    return found


def fitted() -> dict[str, float]:
    """Return the median of the seconds per byte for each kind of exchange."""
    return {kind: statistics.median(row.extra_s / row.sent for row in rows) for kind, rows in _rows().items()}


def table() -> str:
    """Return the table of the costs."""
    rows = _rows()
    lines = [[kind, f"{1e9 * seconds:.2f}", str(len(rows[kind]))] for kind, seconds in fitted().items()]
    return report.grid(["exchange", "ns per byte sent", "settings measured"], lines)


def filled(page: str) -> str:
    """Return a page with the current table."""
    return report.filled(page, lambda name: table())


def main(arguments: list[str] | None = None) -> None:
    """Print the table, and write it if requested."""
    parser = command_line.parser("speed.scaling", __doc__)
    parser.add_argument("--page", action="store_true", help="write the table to benchmarks/README.md")
    parser.add_argument("--measure", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args(arguments)
    if given.measure:
        report.progress("--measure: ignored, because `gosgd consensus --workers N` simulates many workers")
    print(table())
    if given.page:
        PAGE.write_text(filled(PAGE.read_text()))
    if given.json is not None:
        given.json.write_text(json.dumps({"seconds a byte": fitted()}, indent=1) + "\n")


if __name__ == "__main__":
    report.run(main)
