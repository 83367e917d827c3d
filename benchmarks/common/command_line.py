"""Shared command line options of the benchmarks, with checked values and one-line errors.

The argparse types return strings unchanged where possible, so that the settings in the JSON equal the command line.
"""

import argparse
import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.common import report
from gosgd.configs import suggestion
from gosgd.launch.argument_parser import Parser, WideHelpFormatter
from gosgd.launch.errors import INVALID_INPUT
from gosgd.trainers.data.files.downloads import MissingFilesError
from gosgd.utils.errors import UserError


def parser(name: str, description: str | None) -> Parser:
    """Create a parser with the options that every benchmark has.

    Args:
        name: name of the benchmark's module within the package `benchmarks`.
    """
    made = Parser(prog=f"python -m benchmarks.{name}", description=description, formatter_class=WideHelpFormatter)
    made.add_argument("--json", type=output, metavar="FILE", help="write all measurements to FILE")
    made.add_argument("--quick", action="store_true", help="run at a small size, to check that the script works")
    return made


def begin(command: Parser, arguments: list[str] | None, **quick: Any) -> tuple[argparse.Namespace, dict[str, Any]]:
    """Read the options and print the machine. With --quick, the values in `quick` replace those options.

    Returns:
        The options and `report.machine()`.
    """
    given = command.parse_args(arguments)
    if given.quick:
        vars(given).update(quick)
    found = report.machine()
    print(report.describe(found))
    return given, found


@contextmanager
def mistakes(command: argparse.ArgumentParser) -> Iterator[None]:
    """Exit with one or two lines and code 2 if the user made a mistake."""
    try:
        yield
    except UserError as error:
        command.exit(INVALID_INPUT, f"{command.prog}: {told(error)}\n")


def told(error: UserError) -> str:
    """Return the error's message, with the command line option in place of a configuration key."""
    if isinstance(error, MissingFilesError):
        return f"{error.search_details}\nget the files from {error.home} and name their folder with --data-root"
    return str(error)


def output(text: str) -> Path:
    """Check that an output file can be written, before a long measurement starts."""
    path = Path(text)
    place = path if path.exists() else path.parent
    if path.is_dir() or not place.exists() or not os.access(place, os.W_OK):
        raise argparse.ArgumentTypeError(f"got {text!r}, expected a file in a folder that exists and can be written to")
    return path


def whole(least: int) -> Callable[[str], int]:
    """Return an argparse type for a whole number with a minimum."""

    def read(text: str) -> int:
        if not text.lstrip("+-").isdecimal() or int(text) < least:
            raise argparse.ArgumentTypeError(f"got {text!r}, expected a whole number of {least} or more")
        return int(text)

    return read


COUNT = whole(1)


def wholes(least: int) -> Callable[[str], str]:
    """Return an argparse type for comma-separated whole numbers with a minimum."""
    read = whole(least)

    def check(text: str) -> str:
        for one in text.split(","):
            read(one)
        return text

    return check


def above_zero(text: str) -> float:
    """Read a finite number above 0."""
    number = _number(text)
    if not 0 < number < math.inf:
        raise argparse.ArgumentTypeError(f"got {text!r}, expected a number above 0")
    return number


def at_least_zero(text: str) -> float:
    """Read a finite number of 0 or more."""
    number = _number(text)
    if not 0 <= number < math.inf:
        raise argparse.ArgumentTypeError(f"got {text!r}, expected a number of 0 or more")
    return number


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"got {text!r}, expected a number") from None


def some_of(names: Iterable[str]) -> Callable[[str], str]:
    """Return an argparse type for comma-separated names from a list."""
    known = [*names]

    def check(text: str) -> str:
        for name in text.split(","):
            if name not in known:
                expected = f"some of {','.join(known)}, with commas between them"
                raise argparse.ArgumentTypeError(f"got {name!r}, expected {expected}{suggestion(name, known)}")
        return text

    return check
