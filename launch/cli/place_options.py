"""`--listen` and `--join`, which `gosgd train` and `gosgd run` share."""

from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.launch.rendezvous.address import Address, is_address
from gosgd.launch.rendezvous.launch_targets import LaunchTarget
from gosgd.utils.errors import UserError


def add_join_and_listen(parser: ArgumentParser, join_note: str) -> None:
    """Add `--join` and `--listen`. `join_note` is appended to the help text of `--join`."""
    parser.add_argument(
        "--join",
        metavar="RUN_DIR|HOST:PORT",
        help=f"add workers to the running job with this run directory or address; {join_note}",
    )
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        help="let other hosts join the job at this address; use an address of this host or of a running `gosgd serve`",
    )


def launch_target_from_args(args: Namespace) -> LaunchTarget:
    """Decide whether to start a local job, start a multi-host job (`--listen`) or join a running job (`--join`).

    Raises:
        UserError: both options are given, the address is invalid, or `--join` is used with `--workers` below 1.
    """
    if args.listen is not None and args.join is not None:
        raise UserError(
            "got --listen with --join, expected one of them; use --listen to start a job, or --join to add workers to"
            " a running one"
        )
    if args.listen is not None:
        return LaunchTarget(address=Address.parse(args.listen, "--listen"), listens=True)
    if args.join is None:
        return LaunchTarget()
    if args.workers is not None and args.workers < 1:
        raise UserError(f"got --workers {args.workers}, expected 1 or more")
    if is_address(args.join) and not Path(args.join).is_dir():
        return LaunchTarget(address=Address.parse(args.join, "--join"))
    return LaunchTarget(join_run_dir=args.join)
