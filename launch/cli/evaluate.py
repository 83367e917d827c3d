"""`gosgd evaluate`: compute the metrics of a run's final model.

examples:
  gosgd evaluate runs/digits
  gosgd evaluate runs/digits --best --confusion matrix.csv
  gosgd evaluate runs/tuned data.held_out=test --json -
  gosgd evaluate runs/table data.test_path=new_rows.csv
  gosgd evaluate runs/photos data.test_root=new_photos

New data is evaluated with the preprocessing and the class labels used in training.
"""

from __future__ import annotations

import contextlib
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from gosgd.launch.csv_output import Row, write_csv
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import check_writable, metric_format, number, remove_on_write_error, table
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.utils.atomic_files import to_json
from gosgd.utils.errors import UserError, one_line

if TYPE_CHECKING:
    from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("run_dir", metavar="RUN_DIR", type=Path, help="run directory of a finished run")
    parser.add_argument(
        "overrides",
        nargs="*",
        default=[],
        metavar="key=value",
        help="override a configuration key: data.*, task.*, train.precision, run.device or run.allow",
    )
    parser.add_argument(
        "--json", metavar="FILE|-", help="write the metrics to this JSON file; use - for standard output"
    )
    parser.add_argument(
        "--best", action="store_true", help="use the best model according to train.monitor instead of the final one"
    )
    parser.add_argument(
        "--worker", type=int, metavar="RANK", help="use this worker's personalized layers (see exchange.local)"
    )
    parser.add_argument(
        "--confusion", metavar="FILE", type=Path, help="write the whole confusion matrix to this CSV file"
    )


def run(args: Namespace) -> int:
    """Evaluate a trained model, and print its metrics next to the metrics that were saved during training.

    Raises:
        UserError: the run has no final model, or the data cannot be read or does not fit the model.
    """
    from gosgd.launch.experiments.report.class_tables import class_table
    from gosgd.trainers.evaluation.final_evaluation import evaluate_final_model
    from gosgd.trainers.evaluation.trained_model import TrainedModel
    from gosgd.trainers.run_files.run_directory import RunDirectory

    json_path = None if args.json in (None, "-") else Path(args.json)
    if json_path is not None and (json_path.is_dir() or not json_path.parent.is_dir()):
        raise UserError(f"--json: got {json_path}, expected a file in a folder that exists, or - for standard output")
    if args.confusion is not None:
        check_writable(args.confusion)
    add_working_directory_to_path()
    with contextlib.redirect_stdout(sys.stderr):  # keep prints from user code out of the JSON output
        trained_model = TrainedModel(RunDirectory(args.run_dir), args.best, args.worker)
        result = evaluate_final_model(trained_model, args.overrides)
    if args.confusion is not None:
        if result.confusion is None:
            raise UserError(
                "--confusion needs a classification task, but this run's task does not output per-class logits; remove"
                " --confusion"
            )
        write_csv(args.confusion, _confusion_rows(result.confusion))
    if result.data_summary is not None:
        print_message(f"data: {one_line(result.data_summary)}")
    for warning in result.warnings:
        print_message(f"warning: {one_line(warning)}")

    stored_metrics = trained_model.stored_metrics()
    rows = [["", f"{result.samples:,} samples", "when selected" if args.best else "the run's summary"]]
    for name, value in result.metrics.items():
        rows.append([name, number(value, metric_format(name)), number(stored_metrics.get(name), metric_format(name))])
    table_stream = sys.stderr if args.json == "-" else sys.stdout
    print(table(rows), file=table_stream)
    if result.confusion is not None:
        per_class_table = class_table(result.confusion)
        print(f"\n{per_class_table.caption}\n{table(per_class_table.rows)}", file=table_stream)
    if args.json == "-":
        print(to_json(result.metrics))
    elif json_path is not None:
        with remove_on_write_error(json_path):
            json_path.write_text(to_json(result.metrics) + "\n")
    return DONE


def _confusion_rows(matrix: ConfusionMatrix) -> Iterator[Row]:
    yield ["class", "samples", "accuracy", *(f"predicted_{name}" for name in matrix.classes)]
    for true_label, name in enumerate(matrix.classes):
        counts = [matrix.counts[true_label, predicted_label] for predicted_label in range(len(matrix.classes))]
        yield [name, sum(counts), counts[true_label] / sum(counts) if any(counts) else None, *counts]
