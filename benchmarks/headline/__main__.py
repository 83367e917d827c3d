"""Seconds until one unchanged script has the loss of torchrun: under `gosgd run`, under torchrun, and rewritten.

Four real processes train a small GPT with AdamW. benchmarks/scripts/README.md describes the method.
"""

import argparse
import functools
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.run_file import RunFile
from benchmarks.common.torchft_job import require_torchft
from benchmarks.headline import processes, results
from benchmarks.headline.search import ROWS, Row, Search
from benchmarks.headline.trial import SCENARIOS, Outcome, Trial
from gosgd.launch.output import load_pyplot
from gosgd.utils.errors import UserError


def _outcome(runs: RunFile[Outcome], trial: Trial) -> Outcome:
    if trial not in runs.outcomes:
        with tempfile.TemporaryDirectory(prefix="headline-") as folder:
            outcome = processes.run(trial, Path(folder))
        report.progress(f"{trial}: loss {outcome.loss:.3f} after {outcome.seconds:.1f} s")
        runs.add(trial._asdict(), outcome._asdict(), is_timed=trial.step_s > 0)
    return runs.outcomes[trial]


def _check(given: argparse.Namespace, rows: list[Row]) -> None:
    """Raise a `UserError` now for everything that would fail after minutes of measurement."""
    if given.page:
        load_pyplot("--page")
        if given.json is None or len(rows) < len(ROWS):
            raise UserError("got --page without --json or with some scenarios, expected --json and all scenarios")
    if any(row.rival != "divided" for row in rows):
        require_torchft("--scenarios unequal")
    if any(SCENARIOS[row.scenario].link for row in rows) and (why := network_namespaces.why_none()):
        raise UserError(f"{why}; use --scenarios equal,unequal,killed")


def _measure(search: Search, row: Row) -> results.Row:
    cells = [search.cell(row, engine) for engine in ("gosgd", "torchrun", row.rival)]
    stored = [cell.trial._asdict() | cell.outcome._asdict() | {"reached": cell.reached} for cell in cells]
    return {"title": row.title, "options": row.options, "cells": stored}


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("headline", __doc__)
    add = parser.add_argument
    add("--results", type=command_line.output, metavar="FILE.jsonl", help="save each job, and skip the saved ones")
    add("--page", action="store_true", help="update benchmarks/scripts/README.md and its picture; needs --json")
    add("--scenarios", type=command_line.some_of(SCENARIOS), default=",".join(SCENARIOS), help="scenarios to run")
    add("--steps", type=command_line.whole(10), default=500, help="steps of torchrun")
    add("--step-s", type=command_line.above_zero, default=0.2, help="sleep of a fast worker in a step")
    given, machine = command_line.begin(parser, arguments, steps=10, step_s=0.01, scenarios="unequal")
    rows = [row for row in ROWS if row.scenario in given.scenarios.split(",")]
    with command_line.mistakes(parser):
        runs = RunFile(given.results, machine, lambda fields: Trial(**fields), Outcome)
        _check(given, rows)

    search = Search(functools.partial(_outcome, runs), given.steps, given.step_s)
    found: dict[str, Any] = {"target": _outcome(runs, search.target).loss, "alone": search.alone().loss}
    found["rows"] = [_measure(search, row) for row in rows]
    print(f"loss of torchrun {found['target']:.3f}, of one worker alone {found['alone']:.3f}")
    print(results.table(found["rows"]))
    report.finish(given, runs.machine, found)
    if given.page:
        results.PAGE.write_text(results.filled(results.PAGE.read_text(), found["rows"]))
        results.draw(found["rows"], results.PICTURE)


if __name__ == "__main__":
    report.run(main)
