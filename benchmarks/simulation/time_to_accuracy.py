"""Tune the methods and compare their time-to-accuracy on Fashion-MNIST, in four simulated clusters.

    python -m benchmarks.simulation.time_to_accuracy --data-root data --out runs/time_to_accuracy --plot curves.png

All runs belong to one tuned sweep in the folder of --out, so the same command continues after an interruption.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import command_line, report
from benchmarks.common.train_command import Settings
from gosgd.launch.errors import DONE, FAILED
from gosgd.launch.output import load_pyplot
from gosgd.launch.report import tables
from gosgd.launch.report.colors import group_color
from gosgd.launch.report.curves import average_curves, evaluation_curve
from gosgd.launch.report.groups import SeedGroup, group_runs
from gosgd.launch.sweep.comparison import read_runs
from gosgd.utils.byte_sizes import size

TARGET = 0.82
TUNING_SEED, SEEDS = 100, (0, 1, 2)
_TIME, _BYTES = "simulated_seconds_to_target", "bytes_to_target"


class Method(NamedTuple):
    """A method with its `exchange` section for a period in steps, and the learning rates that are tried."""

    exchange: Callable[[int], Settings]
    rates: Sequence[float] = (0.02, 0.05, 0.12)
    momentum: float = 0.9

    @property
    def has_period(self) -> bool:
        return self.exchange(1) != self.exchange(2)


class Cluster(NamedTuple):
    """A change of the `simulate` section, and the periods that are tried with it."""

    simulate: Settings
    periods: Sequence[int] = (1, 4, 16)


class Trial(NamedTuple):
    """A method in a cluster, with the values that the sweep has selected."""

    cluster: str
    method: str
    period: int
    rate: float


ALONE, BALANCED, SYNCHRONOUS = "one worker", "balanced_sync", "fully_sync"
_SYNCHRONOUS_RATES = (0.015, 0.02, 0.03, 0.04, 0.06, 0.08, 0.11, 0.15, 0.2)
METHODS = {
    "GoSGD": Method(lambda period: {"method": "gosgd", "rho": 1 / period}),
    "PerSyn": Method(lambda period: {"method": "persyn", "tau": period}),
    "one_peer_exponential": Method(lambda tau: {"method": "matrix", "schedule": "one_peer_exponential", "tau": tau}),
    "EASGD (async)": Method(lambda period: {"method": "easgd", "mode": "async", "tau": period}),
    # Stale updates already overshoot as momentum does, and the server adds those of all eight workers.
    "Downpour": Method(lambda n: {"method": "downpour", "n_push": n, "n_fetch": n}, (0.008, 0.02, 0.05), momentum=0.0),
    # Methods without a period spend the same nine trials on the learning rate.
    SYNCHRONOUS: Method(lambda _: {"method": "fully_sync"}, _SYNCHRONOUS_RATES),
    ALONE: Method(lambda _: {"method": "none"}, (0.002, 0.003, 0.005, 0.007, 0.01, 0.014, 0.02, 0.03, 0.05)),
    BALANCED: Method(lambda _: {"method": "balanced_sync"}, _SYNCHRONOUS_RATES),
}
EQUAL, SLOW_WORKER = "equal workers", "one slow worker"
CLUSTERS = {
    EQUAL: Cluster({}),
    "random stragglers": Cluster({"jitter": 0.7}),
    SLOW_WORKER: Cluster({"step_time": [0.1] * 7 + [0.5]}),
    "slow link": Cluster({"bandwidth": "8Mbit/s", "latency": "5ms"}, periods=(4, 16, 32)),
}


def job(given: Namespace) -> Settings:
    """Return the settings that all trials share."""
    data = {"name": "digits"} if given.quick else {"name": "fashion_mnist", "root": str(given.data_root.resolve())}
    return {
        "name": "time_to_accuracy",
        "data": data | {"batch_size": 32},
        "model": {"name": "mlp", "hidden": [64]},
        "optimizer": {"name": "sgd", "schedule": {"name": "cosine", "warmup": given.steps // 16}},
        "train": {"steps": given.steps},
        "run": {"workers": 8, "max_workers": 8, "log_every": 32, "eval_every": 8, "tensorboard": False},
        "simulate": {"step_time": 0.1, "bandwidth": "1Gbit/s", "latency": "0.1ms"},
        "target": f"accuracy={TARGET}",
        "tune": {"seed": [TUNING_SEED]},
        "sweep": {"seed": SEEDS[: 1 if given.quick else None]},
    }


def variant(given: Namespace, cluster: str, name: str) -> Settings:
    """Return the settings and the grid of a method in a cluster."""
    method = METHODS[name]
    grid: Settings = {"optimizer.lr": method.rates[: 1 if given.quick else None]}
    if method.has_period:
        grid["exchange"] = list(map(method.exchange, CLUSTERS[cluster].periods))
    settings: Settings = {
        "exchange": method.exchange(1),
        "optimizer": {"momentum": method.momentum},
        "simulate": CLUSTERS[cluster].simulate,
        "tune": grid,
    }
    if name == ALONE:  # it needs more steps to reach the target at all
        settings |= {"run": {"workers": 1, "eval_every": 16}, "train": {"steps": 3 * given.steps}}
    return settings


def sweep(given: Namespace, methods: Sequence[str], clusters: Sequence[str]) -> dict[Trial, SeedGroup]:
    """Tune and test the methods with `gosgd sweep`."""
    only_in = {ALONE: EQUAL, BALANCED: SLOW_WORKER}
    cases = {
        f"{cluster} {name}": (cluster, name)
        for cluster, name in itertools.product(clusters, methods)
        if only_in.get(name, cluster) == cluster
    }
    variants = {label: variant(given, *case) for label, case in cases.items()}
    file, folder = given.out / "test.yaml", given.out / "test"
    file.write_text(json.dumps(job(given) | {"variants": variants}, indent=1))
    command = [sys.executable, "-m", "gosgd", "sweep", str(file), "--out", str(folder)]
    if (code := subprocess.run(command, stdout=sys.stderr).returncode) not in (DONE, FAILED):
        raise SystemExit(code)
    runs = read_runs([folder])
    groups = {group.runs[0].variant: group for group in group_runs(runs)}
    trials = read_runs([folder / "tuning"])
    broken = [run.name for run in trials + runs if run.state not in ("finished", "diverged")]
    if broken := broken + [label for label in cases if label not in groups]:
        raise SystemExit(f"these runs have no result: {', '.join(broken)}")
    results = {}
    for label, (cluster, name) in cases.items():
        chosen = groups[label].runs[0].tuning.values
        periods = (one for one in CLUSTERS[cluster].periods if METHODS[name].exchange(one) == chosen.get("exchange"))
        results[Trial(cluster, name, next(periods, 1), chosen["optimizer.lr"])] = groups[label]
    return results


def row(trial: Trial, group: SeedGroup) -> list[str]:
    """Return the cells of a method in a cluster."""
    seconds, sent, accuracy = (tables.statistic(group, key) for key in (_TIME, _BYTES, "accuracy"))
    time = "not reached" if seconds.mean is None else f"{seconds.mean:.1f}"
    if seconds.std is not None:
        time += f" ± {seconds.std:.1f}"
    if 0 < seconds.runs < len(group.runs):
        time += f" ({seconds.runs} of {len(group.runs)} seeds)"
    return [
        trial.cluster,
        trial.method,
        time,
        "-" if sent.mean is None else size(sent.mean),
        "diverged" if accuracy.mean is None else f"{100 * accuracy.mean:.1f} ± {100 * (accuracy.std or 0):.1f}",
        f"{trial.rate:g}",
        str(trial.period) if METHODS[trial.method].has_period else "-",
    ]


def plot(results: Mapping[Trial, SeedGroup], path: Path) -> None:
    """Draw the test accuracy over simulated time in each cluster. One worker alone is the same in all of them."""
    figure, grid = load_pyplot("--plot").subplots(2, 2, figsize=(11, 7), sharex=True, sharey=True, layout="constrained")
    handles: dict[str, Any] = {}
    for axis, cluster in zip(grid.flat, CLUSTERS, strict=True):
        for trial, group in results.items():
            curves = [curve for run in group.finished if (curve := evaluation_curve(run, "test_accuracy"))]
            if curves and (trial.cluster == cluster or trial.method == ALONE):
                mean = average_curves(curves, are_complete=True).mean
                color = group_color(list(METHODS).index(trial.method))
                (handles[trial.method],) = axis.plot(mean.seconds, 100 * mean.values, color=color)
        axis.axhline(100 * TARGET, color="grey", linestyle=":")
        axis.set(title=cluster, xlabel="simulated seconds", ylabel="test accuracy, %", xlim=(0, 70), ylim=(74, 86))
        axis.label_outer()
        axis.grid(alpha=0.25)
    figure.legend(handles.values(), handles.keys(), loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path, dpi=110)


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.time_to_accuracy", __doc__)
    command.add_argument("--data-root", type=Path, default=Path("data"), help="folder with Fashion-MNIST")
    command.add_argument("--out", type=Path, default=Path("runs/time_to_accuracy"), help="folder of the sweeps")
    command.add_argument("--steps", type=command_line.COUNT, default=256, help="local steps of each worker")
    command.add_argument("--plot", type=command_line.output, metavar="FILE", help="draw the learning curves")
    given, machine = command_line.begin(command, arguments, steps=16)
    given.out.mkdir(parents=True, exist_ok=True)
    results = sweep(given, ["GoSGD", ALONE], [EQUAL]) if given.quick else sweep(given, list(METHODS), list(CLUSTERS))
    header = ["cluster", "method", f"simulated seconds to {TARGET:.0%}", "sent per worker", "final accuracy, %"]
    print(report.grid([*header, "learning rate", "period"], itertools.starmap(row, results.items())))
    if given.plot:
        plot(results, given.plot)
    figures = [
        trial._asdict() | {key: tables.metric_values(group, key) for key in (_TIME, _BYTES, "accuracy")}
        for trial, group in results.items()
    ]
    report.finish(given, machine, figures)


if __name__ == "__main__":
    report.run(main)
