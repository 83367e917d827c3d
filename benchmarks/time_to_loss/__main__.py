"""Seconds until the model of four workers has the held-out loss that DDP has at its end.

A small GPT is trained with the methods of gosgd and with their strongest rivals, each at its best settings. The runs
have a simulated clock, and runs in real time confirm them. This benchmark's README.md describes the method.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.command_line import COUNT
from benchmarks.common.torchft_job import require_torchft
from benchmarks.time_to_loss import comparisons, language_model, plot, tables
from benchmarks.time_to_loss.comparisons import USUAL_BATCHES, Comparison
from benchmarks.time_to_loss.processes import Runners
from benchmarks.time_to_loss.saved_runs import NotMeasuredError, SavedRuns
from benchmarks.time_to_loss.search import Row, Search
from benchmarks.time_to_loss.trial import ENGINES, OWN_ENGINES, SCENARIOS, Task, Trial
from gosgd.gossip.methods.base import METHODS
from gosgd.launch.argument_parser import Parser
from gosgd.launch.output import load_pyplot
from gosgd.utils.errors import UserError

_REMOVED_ENGINE = "averager"
_QUICK = {
    "layers": 1,
    "width": 16,
    "context": 8,
    "warmup": 2,
    "test_tokens": 256,
    "steps": 12,
    "step_ms": 50.0,
    "attempts": 1,
}
Selection = list[tuple[Comparison, str]]


def _options(text: str) -> dict[str, Any]:
    try:
        return dict(json.loads(text).items())
    except (ValueError, AttributeError):
        raise argparse.ArgumentTypeError(f'got {text!r}, expected JSON such as {{"peers": "ring"}}') from None


def _parser() -> Parser:
    parser = command_line.parser("time_to_loss", __doc__)
    add = parser.add_argument
    output = command_line.output
    add("--results", type=output, metavar="FILE.jsonl", help="save each run, so that the benchmark can continue")
    add("--plot", type=output, metavar="FILE.png", help="plot the times")
    add("--page", action="store_true", help="update this benchmark's README.md; needs --json")
    add(
        "--phase",
        choices=["tune", "measure", "report"],
        default="measure",
        help="tune: only the runs in simulated time, for which the machine may be busy; report: no runs",
    )
    add("--comparisons", type=Path, default=comparisons.DEFAULT_FILE, metavar="FILE.yaml", help="the settings to try")
    add("--scenarios", type=command_line.some_of(SCENARIOS), default=",".join(SCENARIOS), help="scenarios to run")
    engines = command_line.some_of([*ENGINES, _REMOVED_ENGINE])
    add("--engines", type=engines, default=",".join(ENGINES), help="engines to run")
    add("--optimizer", choices=list(tables.OPTIMIZERS), help="by default both")
    add("--seeds", type=command_line.wholes(0), default="0", help="settings are always chosen with seed 0")
    add("--side-by-side", type=COUNT, default=2, metavar="N", help="runs in real time that are made at once")

    add("--text", metavar="FILE", help="by default the source files of Python's standard library")
    add("--layers", type=COUNT, default=2)
    add("--width", type=COUNT, default=64)
    add("--context", type=COUNT, default=32, help="bytes in a sequence")
    add("--batch", type=command_line.whole(2), default=8, help="sequences in a step of one of four workers")
    add("--warmup", type=command_line.whole(0), default=50, help="steps of the warm-up")
    add("--test-tokens", type=COUNT, default=65536, help="held-out bytes")
    add("--steps", type=command_line.whole(10), default=1000, help="steps of DDP")
    add("--step-ms", type=command_line.above_zero, default=200.0, help="duration of a step on a fast GPU")

    add("--gosgd-options", type=_options, default={}, metavar="JSON", help="further options of gossip")
    add("--longest", type=command_line.above_zero, default=4.0, help="longest run, in multiples of the time of DDP")
    add("--attempts", type=COUNT, default=3, help="most lengths of the schedule that are tried for one result")
    earlier = "--lrs", "--periods", "--rates", "--link-rates", "--wire-dtype"
    command_line.ignore_options(parser, *earlier, reason="the file of --comparisons lists the settings")
    return parser


def _search(given: argparse.Namespace, runs: SavedRuns) -> Search:
    sizes = vars(given) | {"sequences": USUAL_BATCHES * given.batch}
    task = Task(**{field.name: sizes[field.name] for field in dataclasses.fields(Task)})
    listed = comparisons.read(given.comparisons)
    return Search(runs.outcome, listed, task, given.steps, given.longest, given.attempts, given.gosgd_options)


def _select(given: argparse.Namespace, search: Search) -> Selection:
    engines = given.engines.split(",")
    if _REMOVED_ENGINE in engines:
        report.progress(f"{_REMOVED_ENGINE}: ignored, because streaming DiLoCo (diloco) is the stronger rival")
    return [
        (comparison, engine)
        for comparison in search.comparisons
        for engine in comparison.engines
        if given.optimizer in (None, comparison.optimizer)
        if (comparison.table == "target" and not comparison.large and comparison.batches == USUAL_BATCHES)
        or (comparison.table != "target" and comparison.scenario in given.scenarios.split(",") and engine in engines)
    ]


def _check(given: argparse.Namespace, search: Search, selection: Selection) -> None:
    """Raise a `UserError` now for everything that would fail after minutes of measurement."""
    if given.page and given.json is None:
        raise UserError("got --page without --json, expected both: the tables of the page are those of that file")
    if given.plot is not None:
        load_pyplot("--plot")
    language_model.build_model(search.task, 0)
    if given.phase == "report":
        return
    language_model.load_data(search.task, search.task.sequences)
    for comparison, engine in selection:
        if engine in OWN_ENGINES:
            for trial in search.candidates(comparison, engine):
                METHODS.config(engine).of(**trial.options).check(trial.workers)
        if given.phase == "measure" and engine in comparison.real:
            if engine == "torchft":
                require_torchft("--phase tune")
            if SCENARIOS[comparison.scenario].link and (why := network_namespaces.why_none()):
                raise UserError(f"{why}; use --phase tune, or --scenarios equal,unequal,changing,killed")


def _run_in_real_time(trials: list[Trial], runs: SavedRuns, side_by_side: int) -> None:
    runners = Runners()
    with ThreadPoolExecutor(side_by_side) as threads:
        try:
            list(threads.map(lambda trial: runs.run(trial, runners.run), trials))
        finally:
            runners.stop()


def _rows(search: Search, selection: Selection, seeds: list[int]) -> list[Row]:
    """Return the rows of which all runs are saved or may be simulated."""
    rows = []
    for comparison, engine in selection:
        with contextlib.suppress(NotMeasuredError):
            rows.append(search.row(comparison, engine, seeds))
            if engine in comparison.real:
                real = search.confirmation(comparison, engine)
                pair = {"simulated": search.outcome(real.but(real=False)), "real": search.outcome(real)}
                rows[-1] |= {name: dataclasses.asdict(outcome) for name, outcome in pair.items()}
    return rows


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = _parser()
    given, machine = command_line.begin(parser, arguments, **_QUICK)
    seeds = [int(seed) for seed in given.seeds.split(",")]
    with command_line.mistakes(parser):
        runs = SavedRuns(given.results, machine)
        search = _search(given, runs)
        selection = _select(given, search)
        _check(given, search, selection)

    torch.set_num_threads(1)
    runs.simulates = given.phase != "report"
    rows = _rows(search, selection, seeds)
    if not rows:
        parser.error("found no measured run with these options; give those of the measurement, and its --results")
    if given.phase == "measure":
        real = [
            search.confirmation(comparison, engine) for comparison, engine in selection if engine in comparison.real
        ]
        _run_in_real_time([trial for trial in real if trial not in runs], runs, given.side_by_side)
        rows = _rows(search, selection, seeds)

    sizes = {"small": search.task, "large": search.task.larger()}
    results = {
        "parameters": {name: language_model.count_parameters(task) for name, task in sizes.items()},
        "rows": rows,
    }
    for name, (header, lines) in tables.all_tables(results, given.batch).items():
        if lines:
            print(f"\n{name}\n{report.table(header, lines)}")
    report.finish(given, runs.file.machine, results)
    if given.plot is not None:
        plot.draw(rows, given.plot)
    if given.page:
        document = json.loads(given.json.read_text())
        tables.PAGE.write_text(tables.filled(tables.PAGE.read_text(), document))


if __name__ == "__main__":
    report.run(main)
