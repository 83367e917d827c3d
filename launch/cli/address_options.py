"""`--listen` and `--join`, which `gosgd train` and `gosgd run` share."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.configs.errors import UserError
from gosgd.launch.job.hosts.address import Address, is_address


def add_join_and_listen(parser: ArgumentParser, join_note: str) -> None:
    """Add the two options. `join_note` says what the command leaves out with `--join`."""
    parser.add_argument(
        "--join",
        metavar="RUN_DIR|HOST:PORT",
        help=f"add workers to the running job with this run directory or address; {join_note}",
    )
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        help="let other hosts join at this address, which is one of this host or of `gosgd serve`",
    )


def given_address(given: Namespace) -> Address | None:
    """Return the address of `--listen` or `--join`; None without one, as for `--join RUN_DIR`.

    Raises:
        UserError: both options are given, or the address is invalid.
    """
    if given.listen is not None and given.join is not None:
        raise UserError("got --listen with --join, expected one of them: a job has one address")
    if given.listen is not None:
        return Address.parse(given.listen, "--listen")
    if given.join is not None and is_address(given.join) and not Path(given.join).is_dir():
        return Address.parse(given.join, "--join")
    return None
