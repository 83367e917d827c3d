"""Reports of the benchmarks: machine, medians with quartiles, tables and JSON."""

import argparse
import json
import os
import platform
import re
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch

from gosgd.launch import output


class Spread(NamedTuple):
    """Median and quartiles of repeated measurements."""

    median: float
    low: float
    high: float

    def text(self, digits: int = 3, scale: float = 1.0) -> str:
        """Format the values as `median [first quartile, third quartile]`, each multiplied by `scale`."""
        median, low, high = (f"{value * scale:.{digits}f}" for value in self)
        return f"{median} [{low}, {high}]"


def spread(values: Iterable[float]) -> Spread:
    """Compute the median and the quartiles of at least one value."""
    found = sorted(values)
    assert found, "nothing was measured"
    if len(found) == 1:
        return Spread(found[0], found[0], found[0])
    low, median, high = statistics.quantiles(found, n=4, method="inclusive")
    return Spread(median, low, high)


def machine() -> dict[str, Any]:
    """Return the hardware, the versions and the present load of the machine."""
    return {
        "cpu": _processor(),
        "cpus": os.cpu_count(),
        "cpus_allowed": len(os.sched_getaffinity(0)),
        "load_average": os.getloadavg(),
        "system": f"{platform.system()} {'.'.join(platform.release().split('.')[:2])}",
        "python": platform.python_version(),
        "torch": torch.__version__,
        "threads_per_worker": 1,
        "started": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
    }


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor()
    named = (line.partition(":")[2].strip() for line in lines if line.startswith(("model name", "Processor")))
    return next(named, platform.machine())


def describe(found: dict[str, Any]) -> str:
    """Describe the machine in one line."""
    load = found["load_average"][0]
    return (
        f"{found['cpu']}, {found['cpus_allowed']} of {found['cpus']} CPUs, torch {found['torch']},"
        f" {found['threads_per_worker']} thread per worker, load {load:.2f} at the start"
    )


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a text table whose first column is left-aligned and whose other columns are right-aligned."""
    lines = [header, *rows]
    rule = ["-" * max(map(len, column)) for column in zip(*lines, strict=True)]
    return output.table([header, rule, *lines[1:]])


def grid(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    return "\n".join(f"| {' | '.join(line)} |" for line in [header, ["---"] * len(header), *rows])


def filled(page: str, made: Callable[[str], str]) -> str:
    """Replace the text between each `<!-- NAME -->` and the next `<!-- end -->` by `made(NAME)`."""

    def fill(match: re.Match[str]) -> str:
        return f"<!-- {match[1]} -->\n{made(match[1])}\n<!-- end -->"

    return re.sub(r"<!-- ([\w ]+) -->\n.*?<!-- end -->", fill, page, flags=re.DOTALL)


def progress(text: str) -> None:
    """Print a line to stderr, so that the tables on stdout can be redirected."""
    print(text, file=sys.stderr, flush=True)


def finish(arguments: argparse.Namespace, found: dict[str, Any], results: Any) -> None:
    """Write the machine, the settings and the results to the file of --json, if that option was given.

    Args:
        found: result of `machine()` from before the first measurement.
    """
    if arguments.json is None:
        return
    settings = {name: value for name, value in vars(arguments).items() if name != "json"}
    document = {
        "machine": found,
        "settings": {name: _told(value) for name, value in settings.items()},
        "results": results,
    }
    arguments.json.write_text(compact_json(document))


def compact_json(document: Any) -> str:
    """Return the text of a JSON file that has each innermost list or object on one line."""
    # JSON strings contain no line breaks, so they stay unchanged.
    innermost = r"[\[{](?:[^][{}]|\[])*[]}]"
    return re.sub(innermost, lambda match: re.sub(r"\n *", " ", match[0]), json.dumps(document, indent=1)) + "\n"


def _told(setting: Any) -> Any:
    # Absolute paths of the measuring machine are meaningless to readers.
    if isinstance(setting, Path) or (isinstance(setting, str) and Path(setting).is_absolute()):
        return Path(setting).name
    return setting


def run(main: Callable[[], None]) -> None:
    """Run a script's `main`; Ctrl-C and SIGTERM raise, so that its processes and shared memory are cleaned up."""

    def terminated(number: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        raise SystemExit(128 + number)

    signal.signal(signal.SIGTERM, terminated)
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit(128 + signal.SIGINT) from None
