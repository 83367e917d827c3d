"""Run the sweep maxmin.yaml: MaxMin against ReLU at equal parameter count on 10,000 images of CIFAR-10.

The learning rate of each activation is tuned on 2,000 validation images with a separate seed. With `--results
FILE.jsonl`, the sweep and its report are kept in the folder FILE.sweep, from which the same command continues.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, paired_training, report
from gosgd.launch.experiments.report.run_reader import RunData
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.trainers import models
from gosgd.trainers.data.images.cifar import Cifar10Config, cifar10
from gosgd.trainers.models.cnn import CnnConfig

STUDY = Path(__file__).with_suffix(".yaml")
BATCH_SIZE = 128
ACTIVATIONS = ("relu", "maxmin")
CLAIM = "the thesis' table 3.1: MaxMin ahead at every parameter count, by 2.6 to 4.3 points on all of CIFAR-10"


def _parameter_count(activation: str) -> int:
    return models.parameter_count(models.build(CnnConfig.of(activation=activation), (3, 32, 32), 10))


def compare(runs: list[RunData]) -> dict[str, Any]:
    """Return the results of each activation, and the gain of MaxMin paired by seed."""
    if unfinished := [run.name for run in runs if run.state != "finished"]:
        raise SystemExit(f"these runs have no result: {', '.join(unfinished)}")
    runs = sorted(runs, key=lambda run: run.config["seed"])
    relu, maxmin = ([run.summary["accuracy"] for run in runs if run.variant == name] for name in ACTIVATIONS)
    return {
        "chosen": {run.variant: run.config["optimizer.lr"] for run in runs},
        "parameters": {name: _parameter_count(name) for name in ACTIVATIONS},
        "accuracies": {"relu": relu, "maxmin": maxmin},
        "gain": paired_training.paired(own - baseline for own, baseline in zip(maxmin, relu, strict=True)),
    }


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.maxmin", __doc__)
    parser.add_argument("--data-root", default="data", metavar="DIR", help="folder with the python batches of CIFAR-10")
    parser.add_argument("--epochs", type=command_line.above_zero, default=10.0)
    paired_training.add_options(parser, seeds=3)
    given, machine = command_line.begin(parser, arguments, seeds=1, epochs=1.0)
    with command_line.mistakes(parser):  # the sweep's message would not name --data-root
        cifar10(Cifar10Config(root=given.data_root))
    samples = 256 if given.quick else 10_000
    steps = max(1, round(given.epochs * (samples // BATCH_SIZE)))
    overrides = [
        f"data.root={json.dumps(given.data_root)}",
        f"data.train_samples={samples}",
        f"train.steps={steps}",
        f"optimizer.schedule.warmup={steps // 10}",
        f"seed=range({given.seeds})",
        *(["optimizer.lr=0.1"] if given.quick else []),
    ]
    with tempfile.TemporaryDirectory() as temporary:
        folder = given.results.with_suffix(".sweep") if given.results else Path(temporary, "sweep")
        if given.results and given.results.exists():
            report.progress(f"the runs in {given.results} are not reused; this version keeps its runs in {folder}")
        command = [sys.executable, "-m", "gosgd", "sweep", str(STUDY), *overrides, "--out", str(folder)]
        if code := subprocess.run(command).returncode:
            raise SystemExit(code)
        compared = compare(read_runs([folder]))
    print(f"maxmin less relu: {paired_training.points(compared['gain'])} points; {CLAIM}")
    report.finish(given, machine, {"epochs": given.epochs, "training_samples": samples, **compared})


if __name__ == "__main__":
    report.run(main)
