"""`gosgd chaos`: test fault tolerance by injecting failures into a job.

examples:
  gosgd chaos digits --workers 4 --duration 1m --kill-every 10s
  gosgd chaos job.yaml --duration 10m --kill-every 20s --stop-every 30s --stop-for 5s --partition-every 2m

T is a time such as 30s, 10m or 1.5h. The job runs twice, first without and then with the selected faults; the number of
steps is chosen to fill the duration. The output directory contains chaos.json, chaos.png and both run directories.
"""

from argparse import ArgumentParser, Namespace

from gosgd.launch.argument_parser import add_config_arguments, add_option_with_default, parse_duration


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser)
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes (default: run.workers)")
    add_option_with_default(parser, "--duration", "1m", "T", "duration of each run", type=parse_duration)
    parser.add_argument(
        "--steps", type=int, metavar="N", help="steps per worker (default: as many as fit in --duration)"
    )
    parser.add_argument(
        "--kill-every",
        type=parse_duration,
        default=0.0,
        metavar="T",
        help="kill a worker at intervals of about T, such as 10s",
    )
    parser.add_argument(
        "--stop-every",
        type=parse_duration,
        default=0.0,
        metavar="T",
        help="pause a worker with SIGSTOP at intervals of about T",
    )
    add_option_with_default(parser, "--stop-for", "5s", "T", "duration of each pause", type=parse_duration)
    parser.add_argument(
        "--several-every",
        type=parse_duration,
        default=0.0,
        metavar="T",
        help="kill several workers at once at intervals of about T",
    )
    add_option_with_default(parser, "--several", 2, "N", "number of workers killed at once")
    parser.add_argument(
        "--partition-every",
        type=parse_duration,
        default=0.0,
        metavar="T",
        help="cut half of the workers off from the others at intervals of about T",
    )
    add_option_with_default(
        parser, "--partition-for", "5s", "T", "duration of each network partition", type=parse_duration
    )
    add_option_with_default(parser, "--seed", 0, "S", "seed of the fault schedule")
    parser.add_argument(
        "--out", metavar="DIR", help="output directory, which must be new or empty (default: runs/NAME-chaos)"
    )


def run(args: Namespace) -> int:
    from gosgd.launch.chaos import comparison

    return comparison.run(args)
