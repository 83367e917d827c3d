"""Train three models with every method's default options in simulated time, and compare them with one worker.

    python -m benchmarks.accuracy.defaults --data-root data --text tinyshakespeare.txt

The same command continues after an interruption.
"""

import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from typing import Any

import yaml

from benchmarks.common import command_line, report
from gosgd.launch.errors import DONE, FAILED
from gosgd.launch.experiments.sweep.comparison import read_runs

MODELS: dict[str, dict[str, Any]] = {
    "mlp": {
        "data": {"name": "digits"},
        "model": {"name": "mlp", "hidden": [64, 64]},
        "optimizer": {"name": "sgd"},
        "train": {"steps": 300},
    },
    "cnn": {
        "data": {"name": "fashion_mnist"},
        "model": {"name": "cnn", "filters": [4, 8], "hidden": [32], "normalization": "batch"},
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "train": {"steps": 180},
    },
    "gpt": {
        "data": {"name": "text", "context": 16, "batch_size": 12, "test_tokens": 8192},
        "model": {"name": "gpt", "layers": 1, "heads": 2, "width": 48},
        "optimizer": {"name": "adamw", "lr": 0.002, "schedule": {"name": "constant", "warmup": 20}},
        "train": {"steps": 360, "clip": 1.0},
    },
}
_NAMES = (
    "fully_sync",
    "persyn",
    "easgd",
    "downpour",
    "gosgd",
    "balanced_sync",
    "matrix",
    "p2p",
    "diloco",
    "async_diloco",
)
METHODS: dict[str, dict[str, Any]] = {
    **{name: {"method": name} for name in _NAMES},
    "easgd_async": {"method": "easgd", "mode": "async"},
    "diloco_sign": {"method": "diloco", "compress": "sign"},
    "diloco_topk": {"method": "diloco", "compress": "topk"},
    "none": {"method": "none"},
    "downpour_sum": {"method": "downpour", "server_lr": 1, "n_push": 10},  # shows that these jobs can fail
}
_ONLY_WITH_MOST_WORKERS = "diloco_sign", "diloco_topk", "none", "downpour_sum"
ONE_WORKER = "one worker"

Case = tuple[str, str, int]
"""A model, a method and a number of workers."""
Record = dict[str, Any]


def plan(args: Namespace) -> list[Case]:
    """Return the cases in the order in which they are trained."""
    models, counts = args.models.split(","), [int(count) for count in args.workers.split(",")]
    return [(model, ONE_WORKER, 1) for model in models] + [
        (model, method, workers)
        for workers in counts
        for method in args.methods.split(",")
        if workers == max(counts) or method not in _ONLY_WITH_MOST_WORKERS
        for model in models
    ]


def variant_name(case: Case) -> str:
    return " ".join(map(str, case))


def variant(case: Case, args: Namespace) -> dict[str, Any]:
    """Return the sections of a case's job."""
    model, method, workers = case
    sources = {"cnn": {"root": str(args.data_root.resolve())}, "gpt": {"path": str(args.text.resolve())}}
    return MODELS[model] | {
        "data": MODELS[model]["data"] | sources.get(model, {}) | {"held_out": "test"},
        "exchange": {"method": "none"} if method == ONE_WORKER else METHODS[method],
        "run": {"workers": workers},
    }


def train(cases: list[Case], args: Namespace) -> list[Record]:
    """Train the missing runs with `gosgd sweep`, and return the test results of all cases."""
    study = {
        "name": "defaults",
        "seed": args.seed,
        "run": {"eval_every": 0, "log_every": 100, "tensorboard": False},
        "simulate": {"step_time": "1s", "jitter": 0.1},
        "variants": {variant_name(case): variant(case, args) for case in cases},
    }
    args.out.mkdir(parents=True, exist_ok=True)
    path = args.out / "defaults.yaml"
    path.write_text(yaml.safe_dump(study, sort_keys=False))
    command = [sys.executable, "-m", "gosgd", "sweep", str(path), "--out", str(args.out)]
    if (code := subprocess.run(command, stdout=sys.stderr).returncode) not in (DONE, FAILED):
        raise SystemExit(code)
    runs = {run.variant: run for run in read_runs([args.out])}
    records = []
    for case in cases:
        run = runs[variant_name(case)]
        metrics = {key: run.summary.get(key) for key in ("loss", "accuracy")}
        records.append(dict(zip(("model", "method", "workers"), case, strict=True)) | {"state": run.state} | metrics)
    return records


def cell(record: Record) -> str:
    if record["state"] != "finished":
        return str(record["state"])
    return f"{record['loss']:.2f}" if record["model"] == "gpt" else f"{100 * record['accuracy']:.1f}"


def table(records: list[Record]) -> str:
    """Return a table of the classifiers' accuracies in percent and the GPT's loss, by model and number of workers."""
    cells = {(record["method"], record["model"], record["workers"]): cell(record) for record in records}
    methods, models, counts = (list(dict.fromkeys(values)) for values in zip(*cells, strict=True))
    columns = [(model, workers) for model in models for workers in sorted(counts) if workers > 1]
    rows = [
        [
            method,
            *(cells.get((method, model, 1 if method == ONE_WORKER else workers), "") for model, workers in columns),
        ]
        for method in methods
    ]
    return report.grid(["method", *(f"{model.upper()}, {workers}" for model, workers in columns)], rows)


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("accuracy.defaults", __doc__)
    add = command.add_argument
    add("--models", type=command_line.some_of(MODELS), default=",".join(MODELS), help="to train")
    add("--methods", type=command_line.some_of(METHODS), default=",".join(METHODS), help="to compare")
    add("--workers", type=command_line.wholes(2), default="8,4,2", help="numbers of workers")
    add("--seed", type=command_line.whole(0), default=0, help="of all runs")
    add("--data-root", type=Path, default=Path("data"), help="folder with Fashion-MNIST")
    add("--text", type=Path, default=Path("data/tinyshakespeare.txt"), help="text for the GPT")
    add("--out", type=Path, default=Path("runs/defaults"), help="folder of the sweep")
    args, machine = command_line.begin(command, arguments, models="mlp", methods="downpour,downpour_sum", workers="8")
    records = train(plan(args), args)
    print(table(records))
    report.finish(args, machine, records)


if __name__ == "__main__":
    report.run(main)
