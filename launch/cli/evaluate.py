"""`gosgd evaluate`: compute the metrics of a run's final model.

examples:
  gosgd evaluate runs/digits
  gosgd evaluate runs/tuned data.held_out=test --json -
  gosgd evaluate runs/table data.test_path=new_rows.csv
  gosgd evaluate runs/photos data.test_root=new_photos

Other data gets the preprocessing and the classes of the training.
"""

from __future__ import annotations

import contextlib
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.configs.support.atomic_files import to_json
from gosgd.configs.support.errors import UserError, one_line
from gosgd.launch.errors import DONE, say
from gosgd.launch.output import complete_or_removed, figure_format, number, table
from gosgd.launch.process_setup import add_working_directory_to_path


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("run_dir", metavar="RUN_DIR", type=Path, help="run directory of a finished run")
    parser.add_argument(
        "overrides",
        nargs="*",
        default=[],
        metavar="key=value",
        help="replaces a value of data or task, train.precision or run.device",
    )
    parser.add_argument("--json", metavar="FILE|-", help="write the metrics as JSON, - for standard output")


def run(given: Namespace) -> int:
    """Print the metrics beside those of the run's summary.

    Raises:
        UserError: the run has no final model, or the data cannot be read or does not fit the model.
    """
    from gosgd.trainers.evaluation.final_evaluation import evaluate_final_model
    from gosgd.trainers.evaluation.trained_model import TrainedModel
    from gosgd.trainers.run_files.run_directory import RunDirectory

    file = None if given.json in (None, "-") else Path(given.json)
    if file is not None and (file.is_dir() or not file.parent.is_dir()):
        raise UserError(f"--json: got {file}, expected a file in a folder that exists, or -")
    add_working_directory_to_path()
    directory = RunDirectory(given.run_dir)
    with contextlib.redirect_stdout(sys.stderr):  # the user's components may print
        result = evaluate_final_model(TrainedModel(directory), given.overrides)
    if result.data_summary is not None:
        say(f"data: {one_line(result.data_summary)}")
    for warning in result.warnings:
        say(f"warning: {one_line(warning)}")

    summary = directory.summary_of_last_job()
    rows = [["", f"{result.samples:,} samples", "the run's summary"]]
    for name, value in result.metrics.items():
        rows.append([name, number(value, figure_format(name)), number(summary.get(name), figure_format(name))])
    print(table(rows), file=sys.stderr if given.json == "-" else sys.stdout)
    if given.json == "-":
        print(to_json(result.metrics))
    elif file is not None:
        with complete_or_removed(file):
            file.write_text(to_json(result.metrics) + "\n")
    return DONE
