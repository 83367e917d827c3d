"""`gosgd replay`: verify a recorded run against its mixing matrices.

example:
  gosgd train digits exchange.trace=updates train.steps=50 run.dir=traced
  gosgd replay traced
"""

import dataclasses
import math
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

from gosgd.launch.errors import DONE, RunFailedError, print_message
from gosgd.launch.output import table
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.utils.atomic_files import to_json
from gosgd.utils.errors import UserError

TOLERANCE = 1e-5
"""Maximum relative difference allowed between replayed and recorded weights, to account for float32 rounding."""


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "run_dir",
        metavar="RUN_DIR",
        type=Path,
        help="directory of a run that was recorded with exchange.trace=updates or exchange.trace=events",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(args: Namespace) -> int:
    """Recompute a run's final weights from its recorded updates and exchanges, and compare with the actual weights.

    Raises:
        UserError: the run has no traces, or the workers' traces are inconsistent.
        RunFailedError: the recomputed weights differ from the actual weights by more than `TOLERANCE`, or are NaN.
    """
    import numpy as np

    from gosgd.gossip.methods import METHODS
    from gosgd.gossip.methods.custom_code import custom_class
    from gosgd.gossip.methods.matrix.options import MatrixConfig
    from gosgd.trainers.evaluation.completed_run import load_config
    from gosgd.trainers.run_files.run_directory import RunDirectory
    from gosgd.trainers.training_replay import replay

    add_working_directory_to_path()
    path = args.run_dir
    exchange_config = load_config(RunDirectory(path), needs_model=False).exchange
    if isinstance(exchange_config, MatrixConfig) and exchange_config.update_rule() is not None:
        raise UserError(f"{path}: a run with an update rule cannot be replayed; record a run without exchange.rule")
    if custom_cls := custom_class(METHODS.get(exchange_config.method)):
        print_message(
            f"warning: the code of {custom_cls.__name__} is not run. The replay applies the recorded exchanges, and"
            " may mistake any other weight change made by that class for a local update"
        )
    replay_result = replay(RunDirectory(path))
    if not replay_result.deviations:
        raise UserError(
            f"{path}: no worker of this run ended normally, so there are no final weights to compare the replay"
            " with; expected a finished run"
        )
    max_error = float(np.max([worker.relative for worker in replay_result.deviations]))  # unlike max, keeps NaN
    results: dict[str, Any] = {
        "moves": dict(replay_result.moves),
        "workers": [dataclasses.asdict(worker) for worker in replay_result.deviations],
        "largest_relative": max_error,
        "tolerance": TOLERANCE,
    }
    print(to_json(results, indent=2) if args.json else format_results(results))
    if math.isnan(max_error):
        raise RunFailedError(f"{path}: the replay cannot be compared with the run, because the weights contain NaN")
    if max_error > TOLERANCE:
        raise RunFailedError(
            f"{path}: the replayed weights differ from the run's final weights by {max_error:.1e} (relative), more than"
            f" {TOLERANCE:g}: the run did not do what its trace says"
        )
    return DONE


def format_results(results: dict[str, Any]) -> str:
    op_counts = ", ".join(
        f"{count:,} {name}" for name, count in results["moves"].items() if name not in ("place", "end")
    )
    rows = [["worker", "largest deviation", "relative"]]
    rows += [
        [worker["member"], f"{worker['largest']:.2e}", f"{worker['relative']:.1e}"] for worker in results["workers"]
    ]
    summary_line = f"largest relative deviation {results['largest_relative']:.1e}, tolerance {results['tolerance']:g}"
    return f"replayed {op_counts}\n{table(rows)}\n{summary_line}"
