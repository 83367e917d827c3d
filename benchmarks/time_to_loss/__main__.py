"""Run the sweep language_model.yaml, which times how long each method needs to train a small GPT to a target loss.

Options that you leave out keep the values of that file. The same command continues after an interruption.
docs/results/language_model.md has the results and the method.

Commands of release 0.8.0 that a sweep cannot express, such as --engines torchft or --scenarios killed, run and measure
that release. They need a clone with the git history.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from benchmarks.common import command_line, report
from benchmarks.common.command_line import COUNT, above_zero, output, some_of
from benchmarks.time_to_loss import pages, released_version, results, sweep_file
from benchmarks.time_to_loss.sweep_file import ENGINES, KEYS, SCENARIOS
from gosgd.launch.argument_parser import Parser
from gosgd.launch.output import load_pyplot
from gosgd.launch.report import tables
from gosgd.launch.report.groups import group_runs
from gosgd.launch.sweep.comparison import read_runs
from gosgd.launch.sweep.folder import SweepFolder, is_sweep
from gosgd.utils.errors import UserError

_QUICK = {"layers": 1, "width": 16, "context": 8, "warmup": 2, "test_tokens": 256, "steps": 12, "seeds": "0"}
_DEFAULT_FOLDER = Path("runs/language_model-sweep")
_REPORT_OPTIONS = ("phase", "out", "results", "json", "plot", "page")


def _options(text: str) -> dict[str, Any]:
    try:
        return dict(json.loads(text).items())
    except (ValueError, AttributeError):
        raise argparse.ArgumentTypeError(f'got {text!r}, expected JSON such as {{"peers": "ring"}}') from None


def _parser() -> Parser:
    parser = command_line.parser("time_to_loss", __doc__)
    folder = parser.add_mutually_exclusive_group()
    folder.add_argument("--out", type=Path, help=f"folder of the sweep; by default {_DEFAULT_FOLDER}")
    folder.add_argument("--results", type=output, metavar="FILE.jsonl", help="short for --out FILE-sweep")
    add = parser.add_argument
    add("--plot", type=output, metavar="FILE.png", help="plot the test loss over time")
    add("--page", action="store_true", help="show the file of --json in the manual")
    add("--phase", choices=["tune", "measure", "report"], help="report: only read a finished sweep")
    add("--scenarios", type=some_of([*SCENARIOS, *released_version.SCENARIOS]), help=f"some of {', '.join(SCENARIOS)}")
    add("--engines", type=some_of([*ENGINES, *released_version.ENGINES]), help=f"some of {', '.join(ENGINES)}")
    add("--optimizer", choices=["muon", "adamw"], help="the inner optimizer")
    add("--seeds", type=command_line.wholes(0), help="seeds of the test runs")
    add("--target", type=above_zero, metavar="LOSS", help="the study's target suits only its own text and sizes")
    add("--side-by-side", type=COUNT, metavar="N", help="at most N runs at a time")
    for option, key in KEYS.items():
        add(f"--{option.replace('_', '-')}", type=str if option == "text" else int, help=f"sets {key}")
    add("--step-ms", type=above_zero, help="duration of a step; the links keep their model copies per step")
    add("--gosgd-options", type=_options, metavar="JSON", help="additional options of GoSGD")
    grids = "--lrs", "--periods", "--rates", "--link-rates", "--wire-dtype"
    command_line.ignore_options(parser, *grids, reason=f"{sweep_file.STUDY.name} lists the settings")
    # These three only reach released_version.py.
    add("--comparisons", type=Path, help=argparse.SUPPRESS)
    add("--longest", type=above_zero, help=argparse.SUPPRESS)
    add("--attempts", type=COUNT, help=argparse.SUPPRESS)
    return parser


def write_sweep(args: argparse.Namespace) -> Path:
    """Write the sweep file that the options describe, next to the sweep's folder."""
    if args.quick:
        vars(args).update({name: value for name, value in _QUICK.items() if getattr(args, name) is None})
    study = sweep_file.select_variants(sweep_file.read_study(args), args)
    path = Path(f"{args.out.resolve()}.generated.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(yaml.safe_dump(study, sort_keys=False))
    return path


def _train(args: argparse.Namespace) -> None:
    if args.results:
        report.progress(f"--results: the runs are kept in {args.out}, and {args.results} is neither read nor written")
    parallel = [f"--parallel={args.side_by_side}"] if args.side_by_side else []
    command = [sys.executable, "-m", "gosgd", "sweep", str(write_sweep(args)), f"--out={args.out}", *parallel]
    if code := subprocess.run(command, stdout=sys.stderr).returncode:
        raise SystemExit(code)


def _report(args: argparse.Namespace, machine: dict[str, Any]) -> None:
    if not is_sweep(args.out):
        raise UserError(f"found no measured run in {args.out}; give the --out or --results of the measurement")
    runs = read_runs([args.out])
    problems = [f"{run.name} is {run.state}" for run in runs if run.state != "finished"]
    problems += SweepFolder(args.out).tuning_failures
    if problems or not runs:
        raise UserError("; ".join([f"got an incomplete sweep in {args.out}, expected a finished one", *problems]))
    groups = group_runs(runs)
    # Include the trials of earlier commands, which is how the baselines' exchange settings were searched.
    folders = [run.directory.path for run in SweepFolder(args.out).trials_folder().runs() if run.state().is_final]
    trials = read_runs(folders, runs[0].target) if folders else []
    records = [results.record(group, trials) for group in groups]
    print(tables.terminal_table(groups))
    report.finish(args, machine, records)
    if args.plot:
        results.save_plot(groups, args.plot)
    if args.page and args.json.parent.samefile(pages.STORED):
        pages.update()
    elif args.page:
        pages.PAGE.write_text(pages.filled_page(records))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = _parser()
    args, machine = command_line.begin(parser, arguments)
    folder = args.results.with_name(f"{args.results.stem}-sweep") if args.results else args.out or _DEFAULT_FOLDER
    with command_line.mistakes(parser):
        if parts := released_version.needed_by(args, folder):
            print(f"Measuring gosgd {released_version.RELEASE}, not this version, for {', '.join(parts)}", flush=True)
            released_version.run(args)
            return
        args.out = folder
        if args.page and args.json is None:
            raise UserError("got --page without --json, expected both: the table of the page is that of the file")
        if args.plot:
            load_pyplot("--plot")
        if args.phase == "report":
            for name, value in vars(args).items():
                if name not in _REPORT_OPTIONS and value is not None and value is not False:
                    report.progress(f"--{name.replace('_', '-')}: ignored, because a report shows the whole sweep")
        else:
            _train(args)
        _report(args, machine)


if __name__ == "__main__":
    report.run(main)
