"""Test loss of GoSGD and DDP with and without `train.orthogonalize`, each at a tuned learning rate.

    python -m benchmarks.accuracy.orthogonal_updates --data-root data

Each case is a sweep in simulated time, which tunes on validation data. The same command continues after an
interruption.
"""

import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from benchmarks.common import command_line, report
from gosgd.launch.experiments.report.run_reader import RunData, read_all
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.experiments.sweep.folder import SweepFolder

Sections = dict[str, Any]
Record = dict[str, Any]
_ORTHOGONALIZED = ", orthogonalized"
_FOUR_WORKERS: Sections = {
    "run": {"workers": 4, "log_every": 100, "tensorboard": False},
    "simulate": {"step_time": "1s", "jitter": 0.1},
}
_CNN = _FOUR_WORKERS | {
    "name": "cnn",
    "data": {"name": "fashion_mnist", "batch_size": 16},
    "model": {"name": "cnn", "filters": [8, 16, 32], "hidden": [64], "normalization": "batch"},
    "train": {"steps": 400},
}
_COSINE = {"schedule": {"name": "cosine", "warmup": 20}}


class Case(NamedTuple):
    """A job, the settings of each method, and the learning rates that each row tries."""

    job: Sections
    methods: dict[str, Sections]
    rates: dict[str, list[float]]


def _doubling(first: float, count: int = 3) -> list[float]:
    return [first * 2**power for power in range(count)]


def _case_with_ddp(job: Sections, *rates: list[float], ddp: Sections | None = None) -> Case:
    methods: dict[str, Sections] = {
        "GoSGD": {"exchange": {"method": "gosgd", "rho": 0.25}},
        "DDP": {"exchange": {"method": "fully_sync"}, **(ddp or {})},
    }
    rows = [method + suffix for method in methods for suffix in ("", _ORTHOGONALIZED)]
    return Case(job, methods, dict(zip(rows, rates, strict=True)))


CASES = {
    "cnn_sgd": _case_with_ddp(
        _CNN | {"optimizer": {"name": "sgd", "momentum": 0.9, "weight_decay": 5e-4, **_COSINE}},
        *[_doubling(0.025)] * 4,
    ),
    "cnn_adamw": _case_with_ddp(_CNN | {"optimizer": {"name": "adamw", **_COSINE}}, *[_doubling(0.008)] * 4),
    "fine_tuning": _case_with_ddp(
        _FOUR_WORKERS
        | {
            "base": "finetune",
            "data": {"path": None, "context": 64, "batch_size": 2, "test_tokens": 8192},
            "model": {"path": "EleutherAI/pythia-14m"},
            "train": {"steps": 50},
            "run": _FOUR_WORKERS["run"] | {"eval_at_start": False},
        },
        *[_doubling(2.5e-5)] * 4,
        ddp={"run.workers": 1, "data.batch_size": 8},  # the same updates, without loading the model four times
    ),
}


def sweep_file(case: Case, args: Namespace) -> Sections:
    images = {"data.name": "digits"} if args.quick else {"data.root": str(args.data_root.resolve())}
    variants: dict[str, Sections] = {}
    for row, case_rates in case.rates.items():
        rates = args.rates or case_rates
        variants[row] = {
            **case.methods[row.removesuffix(_ORTHOGONALIZED)],
            "train.orthogonalize": row.endswith(_ORTHOGONALIZED),
            "run.eval_every": 0,
            **({"tune": {"optimizer.lr": rates}} if len(rates) > 1 else {"optimizer.lr": rates[0]}),
            **({"train.steps": args.steps} if args.steps else {}),
            **(images if case.job.get("name") == "cnn" else {}),
        }
    return case.job | {"variants": variants}


def _row(run: RunData) -> tuple[Any, ...]:
    return run.config["exchange.method"], run.config["train.orthogonalize"]


def measure(name: str, args: Namespace) -> list[Record]:
    """Train the missing runs of a case, and return each row's test results and the losses of its trials."""
    folder = args.out / name
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "case.yaml"
    path.write_text(yaml.safe_dump(sweep_file(CASES[name], args), sort_keys=False))
    command = [sys.executable, "-m", "gosgd", "sweep", str(path), "--out", str(folder)]
    if code := subprocess.run(command, stdout=sys.stderr).returncode:
        raise SystemExit(code)
    trial_dirs = [entry.run.directory.path for entry in SweepFolder(folder).trials_folder().listed_runs()]
    trials = read_all(trial_dirs) if trial_dirs else []
    return [
        {
            "case": name,
            "row": run.variant,
            "lr": run.config["optimizer.lr"],
            "at_grid_edge": bool(run.tuning.edges),
            # Without a search, the sweep evaluates on validation data and then scores the test set.
            **{key: value for key, value in (run.test_metrics or run.summary).items() if key in ("loss", "accuracy")},
            "validation_losses": {
                trial.config["optimizer.lr"]: trial.summary.get("loss") for trial in trials if _row(trial) == _row(run)
            },
        }
        for run in read_runs([folder])
    ]


def table(records: list[Record]) -> str:
    """Return a table of the test losses with their learning rates. A star marks a rate at the edge of its grid."""
    cells = {
        (one["case"], one["row"]): f"{one['loss']:.3f} ({one['lr']:g}{'*' * one['at_grid_edge']})" for one in records
    }
    cases, rows = (list(dict.fromkeys(values)) for values in zip(*cells, strict=True))
    return report.grid(["case", *rows], [[case, *(cells.get((case, row), "") for row in rows)] for case in cases])


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("accuracy.orthogonal_updates", __doc__)
    add = command.add_argument
    add("--cases", type=command_line.some_of(CASES), default=",".join(CASES), help="to train")
    add("--rates", nargs="+", type=command_line.above_zero, help="learning rates in place of those of the cases")
    add("--steps", type=command_line.COUNT, help="in place of those of the cases")
    add("--data-root", type=Path, default=Path("data"), help="folder with Fashion-MNIST")
    add("--out", type=Path, default=Path("runs/orthogonal_updates"), help="folder of the sweeps")
    args, machine = command_line.begin(command, arguments, cases="cnn_adamw", rates=[0.016], steps=4)
    records = [record for name in args.cases.split(",") for record in measure(name, args)]
    print(table(records))
    report.finish(args, machine, records)


if __name__ == "__main__":
    report.run(main)
