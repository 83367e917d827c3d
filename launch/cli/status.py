"""`gosgd status`: show the state, workers and progress of a job.

examples:
  gosgd status runs/digits
  gosgd status runs/digits --watch
  gosgd status 10.0.0.1:29400 --json
  gosgd status runs/large --over 30s    if a step takes seconds
"""

from __future__ import annotations

import json
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from gosgd.launch.argument_parser import add_option_with_default, parse_duration
from gosgd.launch.errors import DONE
from gosgd.launch.output import table
from gosgd.launch.rendezvous.address import Address, is_address
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.launch.status.job_status import JobStatus


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "job",
        metavar="RUN_DIR|HOST:PORT",
        help="the directory of a run or a sweep, or the HOST:PORT that the job was given with --listen",
    )
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--json", action="store_true", help="print one JSON object")
    output.add_argument("--watch", action="store_true", help="update each worker's metrics until the job ends")
    add_option_with_default(parser, "--over", "2s", "TIME", "time window for measuring throughput", type=parse_duration)


def run(args: Namespace) -> int:
    """Print the job's status. The exit code is 0 even if the job has failed."""
    from gosgd.launch.status.text import format_status

    if not args.over:
        raise UserError("--over: got 0, expected a time above 0 over which to measure throughput, such as 2s")
    if Path(args.job, "sweep.json").is_file():
        _print_sweep(args)
    elif args.watch:
        from gosgd.launch.status.watch import watch

        watch(lambda: _read_status(args.job, args.over))
    else:
        status = _read_status(args.job, args.over)
        print(status.model_dump_json(indent=2) if args.json else format_status(status))
    return DONE


def _print_sweep(args: Namespace) -> None:
    from gosgd.launch.experiments.sweep.folder import SweepFolder

    if args.watch:
        raise UserError(f"--watch: got the sweep {args.job}, expected one of its runs; without --watch, all are listed")
    folder = SweepFolder(Path(args.job))
    runs = [listed.run for listed in [*folder.trials_folder().listed_runs(), *folder.listed_runs()]]
    states = {str(run.directory.path): "running" if run.directory.running() else run.state().value for run in runs}
    text = "\n".join([table(list(states.items()), left=2), *folder.verdict])
    print(json.dumps({"job": args.job, "runs": states}, indent=2) if args.json else text)


def _read_status(job: str, window_s: float) -> JobStatus:
    from gosgd.launch.status.of_directory import status_of_directory
    from gosgd.trainers.run_files.run_directory import RunDirectory

    if not is_address(job) or Path(job).is_dir():
        return status_of_directory(RunDirectory(job), window_s)
    from gosgd.launch.rendezvous.tcp_store import StoreLostError
    from gosgd.launch.status.of_address import status_of_address

    try:
        return status_of_address(Address.parse(job, "gosgd status"), window_s)
    except StoreLostError as error:
        raise UserError(
            f"got {job}, where no job can be reached ({error}); if the job or its first host has ended, pass the run"
            " directory of one of its hosts instead of the address"
        ) from None
