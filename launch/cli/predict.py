"""`gosgd predict`: write predictions for a table or images as CSV.

examples:
  gosgd predict runs/prices new_rows.csv --out predictions.csv
  gosgd predict runs/prices export.csv data.decimal=comma
  gosgd predict runs/pets photos/ cat.jpg --best --probabilities --out predictions.csv

The output has one row per sample, in input order. The training data is not needed.
"""

import contextlib
import re
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.launch.csv_output import write_csv, write_rows
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import check_writable
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.utils.errors import UserError, one_line

_OVERRIDE_PATTERN = re.compile(r"\w+(\.\w+)+=")


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("run_dir", metavar="RUN_DIR", type=Path, help="run directory with a trained model")
    parser.add_argument(
        "inputs",
        nargs="+",
        metavar="INPUT",
        help="a table file, image files or image folders, optionally followed by format options such as"
        " data.decimal=comma",
    )
    parser.add_argument("--out", metavar="FILE", type=Path, help="CSV file to write (default: standard output)")
    parser.add_argument(
        "--best", action="store_true", help="use the best model according to train.monitor instead of the final one"
    )
    parser.add_argument(
        "--worker", type=int, metavar="RANK", help="use this worker's personalized layers (see exchange.local)"
    )
    parser.add_argument("--probabilities", action="store_true", help="add the probability of every class")
    parser.set_defaults(overrides=[])


def run(args: Namespace) -> int:
    """Write the predictions, then print any warnings about the input.

    Raises:
        UserError: the run has no model, or the input is unreadable or incompatible with the model.
    """
    from gosgd.trainers.data.summary_line import pluralize
    from gosgd.trainers.evaluation.prediction import BatchPredictor
    from gosgd.trainers.evaluation.trained_model import TrainedModel
    from gosgd.trainers.run_files.run_directory import RunDirectory

    overrides = [arg for arg in args.inputs if _OVERRIDE_PATTERN.match(arg) and not Path(arg).exists()]
    paths = [Path(arg).expanduser() for arg in args.inputs if arg not in overrides]
    _check_paths(paths, args.out)
    add_working_directory_to_path()
    stdout = sys.stdout
    with contextlib.redirect_stdout(sys.stderr):  # keep prints from user code out of the CSV output
        trained_model = TrainedModel(RunDirectory(args.run_dir), args.best, args.worker)
        prediction = BatchPredictor(trained_model, [*overrides, *args.overrides], args.probabilities)
        if args.out in (None, Path("-")):
            write_rows(stdout, prediction.rows(paths))
        else:
            write_csv(args.out, prediction.rows(paths))
            print_message(f"{args.out}: {pluralize(prediction.samples, 'prediction')}")
    for warning in prediction.warnings:
        print_message(f"warning: {one_line(warning)}")
    return DONE


def _check_paths(input_paths: list[Path], output_path: Path | None) -> None:
    if not input_paths:
        raise UserError("got no INPUT, expected a table, images or a folder to predict on; pass its path after RUN_DIR")
    for path in input_paths:
        if not path.exists():
            raise UserError(f"found no file or folder {path} (in {Path.cwd()}), expected a table, images or a folder")
        if output_path is not None and output_path.exists() and output_path.samefile(path):
            raise UserError(f"--out: got {output_path}, which is the input; expected another file")
    if output_path is not None:
        check_writable(output_path)
