"""`gosgd status`: show the state, workers and progress of a job.

examples:
  gosgd status runs/digits
  gosgd status 10.0.0.1:29400 --json
  gosgd status runs/large --over 30s    if a step takes seconds
"""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.launch.argument_parser import add_option_with_default, parse_duration
from gosgd.launch.errors import DONE
from gosgd.launch.rendezvous.address import Address, is_address
from gosgd.utils.errors import UserError


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "job",
        metavar="RUN_DIR|HOST:PORT",
        help="a run directory, or the HOST:PORT that the job was given with --listen",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    add_option_with_default(parser, "--over", "2s", "TIME", "time window for measuring throughput", type=parse_duration)


def run(args: Namespace) -> int:
    """Print the job's status. The exit code is 0 even if the job has failed."""
    from gosgd.launch.rendezvous.tcp_store import StoreLostError
    from gosgd.launch.tools.status.of_address import status_of_address
    from gosgd.launch.tools.status.of_directory import status_of_directory
    from gosgd.launch.tools.status.text import format_status
    from gosgd.trainers.run_files.run_directory import RunDirectory

    if not args.over:
        raise UserError("--over: got 0, expected a time above 0 over which to measure throughput, such as 2s")
    if is_address(args.job) and not Path(args.job).is_dir():
        try:
            status = status_of_address(Address.parse(args.job, "gosgd status"), args.over)
        except StoreLostError as error:
            raise UserError(
                f"got {args.job}, where no job can be reached ({error}); if the job or its first host has ended, pass"
                " the run directory of one of its hosts instead of the address"
            ) from None
    else:
        status = status_of_directory(RunDirectory(args.job), args.over)
    print(status.model_dump_json(indent=2) if args.json else format_status(status))
    return DONE
