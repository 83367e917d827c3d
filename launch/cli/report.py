"""`gosgd report`: write an HTML report with the metrics and plots of runs.

examples:
  gosgd report runs/digits
  gosgd report runs/gossip runs/persyn --out compared.html
  gosgd report runs --target accuracy=0.9
  gosgd report runs/digits --timeline trace.json

Runs that differ only in their seed form a group, which is shown with mean and standard deviation. The tables are also
written as CSV and LaTeX, and the plots as PNG and PDF, in the directory of the page. Works while the job is running.
Requires matplotlib (pip install '.[plots]' in a checkout of gosgd).
"""

from argparse import ArgumentParser, Namespace
from pathlib import Path


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "runs", nargs="+", type=Path, metavar="RUN_DIR", help="a run directory, or a folder of run directories"
    )
    parser.add_argument(
        "--out", type=Path, metavar="FILE.html", help="HTML file to write (default: report.html in the first RUN_DIR)"
    )
    parser.add_argument(
        "--timeline",
        type=Path,
        metavar="FILE",
        help="also write the first steps of all workers of one run as a trace for ui.perfetto.dev",
    )
    add_target_option(parser)
    parser.add_argument(
        "--ignore-changed-files",
        action="store_true",
        help="average over seeds even if your code or data changed between the runs",
    )


def add_target_option(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--target",
        metavar="METRIC=VALUE",
        help="also report the time and bytes needed to reach a metric value, such as accuracy=0.9 or local_loss=0.3",
    )


def run(args: Namespace) -> int:
    from gosgd.launch.experiments.report.page import write_report
    from gosgd.launch.experiments.report.target import Target
    from gosgd.launch.experiments.report.timelines import write_trace
    from gosgd.launch.experiments.sweep.comparison import read_runs
    from gosgd.utils.errors import UserError

    if args.timeline is not None and len(args.runs) > 1:
        raise UserError(f"--timeline: got {len(args.runs)} run directories, expected one")
    target = None if args.target is None else Target.parse(args.target)
    runs = read_runs(args.runs, target, args.ignore_changed_files)
    if target is not None:
        target.check(line for run_data in runs for line in run_data.all_evaluations)
    if args.timeline is not None:
        write_trace(args.runs[0], args.timeline)
    first_folder = next(path for path in args.runs if path.is_dir())
    return write_report(runs, args.out or first_folder / "report.html")
