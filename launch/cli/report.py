"""`gosgd report`: write a page with the results of one or several runs.

examples:
  gosgd report runs/digits
  gosgd report runs/gossip runs/persyn --out compared.html

The page includes all plots, which are also written as PNG files in the same directory. Works while the job is running.
Requires matplotlib (pip install '.[plots]' in a checkout of gosgd).
"""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("runs", nargs="+", type=Path, metavar="RUN_DIR", help="one run, or several to compare")
    parser.add_argument(
        "--out", type=Path, metavar="FILE.html", help="the page (default: report.html in the first RUN_DIR)"
    )


def run(given: Namespace) -> int:
    """Write the page."""
    from gosgd.launch.tools.report import page

    return page.run(given.runs, given.out)
