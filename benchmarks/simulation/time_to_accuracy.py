"""Run a tuned sweep on CIFAR-10 or MNIST, and show its results by cluster.

    python -m benchmarks.simulation.time_to_accuracy --dataset cifar10 --data-root data --plot curves.png

The same command continues after an interruption.
"""

import math
import subprocess
import sys
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report
from benchmarks.papers.result_pages import spread
from gosgd.launch.errors import DONE, FAILED
from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.curves import cost_to_target
from gosgd.launch.experiments.report.groups import SeedGroup, group_runs
from gosgd.launch.experiments.report.run_reader import RunData
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.output import load_pyplot

STUDY = Path(__file__).with_suffix(".yaml")
STUDIES = {"mnist": STUDY, "cifar10": STUDY.with_name("time_to_accuracy_cifar10.yaml")}
CONTROLS = "controls"
_QUICK_CLUSTERS = {"mnist": "one slow worker", "cifar10": "equal workers"}
_README_CLUSTERS = ("random stragglers", "slow link")
_HEADER = ["method", "seconds", "final accuracy, %", "tuned"]

Results = dict[str, dict[str, SeedGroup]]
"""The test runs by cluster and method."""


def run_study(args: Namespace) -> Results:
    """Train the missing runs with `gosgd sweep`, and read all of them."""
    overrides = [f"data.root={args.data_root.resolve()}"]
    if args.quick:
        variants = f'variant="{_QUICK_CLUSTERS[args.dataset]}, GoSGD","{CONTROLS}, one worker"'
        overrides = [variants, "data={name: digits, batch_size: 16}", "optimizer.schedule.warmup=0", "seed=0"]
    if args.steps:
        overrides.append(f"train.steps={args.steps}")
    command = [sys.executable, "-m", "gosgd", "sweep", str(STUDIES[args.dataset]), *overrides, "--out", str(args.out)]
    if (code := subprocess.run(command, stdout=sys.stderr).returncode) not in (DONE, FAILED):
        raise SystemExit(code)
    return read_study(args.out)


def read_study(folder: Path) -> Results:
    """Read the test runs. A trial may have diverged, but every variant must have a result."""
    runs, trials = read_runs([folder]), read_runs([folder / "tuning"])
    broken = [run.name for run in trials + runs if run.state not in ("finished", "diverged")]
    broken += map(str, {run.variant for run in trials} - {run.variant for run in runs})
    if broken:
        raise SystemExit(f"these runs have no result: {', '.join(broken)}")
    results: Results = defaultdict(dict)
    for group in group_runs(runs):
        cluster, _, method = str(group.runs[0].variant).partition(", ")
        results[cluster][method] = group
    return results


def seconds_to_target(runs: Iterable[RunData], metric: str = "accuracy") -> list[float]:
    """Return the simulated time of each run that reaches the target's value with a metric."""
    costs = (cost_to_target(replace(run, target=run.target._replace(metric=metric))) for run in runs if run.target)
    return [cost[0] for cost in costs if cost]


def measurements(group: SeedGroup) -> dict[str, Any]:
    """Return the tuned values of a variant, and the results of each seed."""
    tuning = group.runs[0].tuning
    return {
        "seeds": len(group.runs),
        "tuned": tuning.values,
        "learning_rate": group.runs[0].config["optimizer.lr"],
        "seconds_to_target": seconds_to_target(group.finished),
        "local_seconds_to_target": seconds_to_target(group.finished, "local_accuracy"),
        **{key: tables.metric_values(group, key) for key in ("accuracy", "local_accuracy", "simulated_seconds")},
    }


def mean_and_deviation(values: Sequence[float], seeds: int, factor: float = 1.0, digits: int = 1) -> str:
    """Format the values of the seeds that have one."""
    if not values:
        return "not reached"
    text = spread([factor * value for value in values], digits=digits)
    return text if len(values) == seeds else f"{text} ({len(values)} of {seeds} seeds)"


def tuned_values(values: dict[str, float], at_grid_edge: Sequence[str]) -> str:
    """Format hyperparameters by their short names, with a dagger for those at the edge of their grid."""
    cells = []
    for key, value in values.items():
        mark = "†" if key in at_grid_edge else ""
        cells.append(f"{key.rpartition('.')[2]} {value:g}{mark}")
    return ", ".join(cells)


def table_row(method: str, group: SeedGroup) -> list[str]:
    """Return the cells under `_HEADER`."""
    seeds, tuning = len(group.runs), group.runs[0].tuning
    values = {"optimizer.lr": group.runs[0].config["optimizer.lr"]} | tuning.values
    return [
        method,
        mean_and_deviation(seconds_to_target(group.finished), seeds),
        mean_and_deviation(tables.metric_values(group, "accuracy"), seeds, factor=100),
        tuned_values(values, tuning.edges),
    ]


def plot(results: Results, clusters: Sequence[str], path: Path) -> None:
    """Draw the sweep's learning curves in one panel per cluster. A method has the same colour in all panels."""
    pyplot = load_pyplot("--plot")
    from gosgd.launch.experiments.report.group_charts import draw_over_time  # needs matplotlib

    panels = {cluster: results[cluster] | results[CONTROLS] for cluster in clusters}
    methods = list(dict.fromkeys(method for groups in panels.values() for method in groups))
    rows = math.ceil(len(panels) / 2)
    figure = pyplot.figure(figsize=(11, 5 * rows), layout="constrained")
    for index, (cluster, groups) in enumerate(panels.items(), 1):
        axis = figure.add_subplot(rows, 2, index, title=cluster, xscale="log")
        labelled = []
        for method, group in groups.items():
            seconds = mean_and_deviation(seconds_to_target(group.finished), len(group.runs))
            labelled.append(replace(group, number=methods.index(method), label=f"{method}: {seconds}"))
        draw_over_time(axis, labelled, "accuracy")
        axis.get_legend().set_title("seconds to the target")
        axis.xaxis.set_major_formatter("{x:g}")
        axis.xaxis.set_minor_formatter("")  # the labels would overlap
    figure.savefig(path, dpi=100)


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.time_to_accuracy", __doc__)
    add = command.add_argument
    add("--dataset", choices=STUDIES, default="mnist", help="which study to run")
    add("--data-root", type=Path, default=Path("data"), help="folder with the data set")
    add("--out", type=Path, default=Path("runs/time_to_accuracy"), help="folder of the sweep")
    add("--steps", type=command_line.COUNT, help="local steps of each worker, in place of the study's")
    add("--plot", type=command_line.output, metavar="FILE", help="draw the learning curves of all clusters")
    add("--readme-plot", type=command_line.output, metavar="FILE", help="draw those of two clusters")
    args, machine = command_line.begin(command, arguments, steps=24)
    results = run_study(args)
    records = []
    for cluster, methods in results.items():
        print(f"\n{cluster}\n\n{report.grid(_HEADER, [table_row(*method) for method in methods.items()])}")
        records += [{"cluster": cluster, "method": name} | measurements(group) for name, group in methods.items()]
    clusters = [cluster for cluster in results if cluster != CONTROLS]
    if args.plot:
        plot(results, clusters, args.plot)
    if args.readme_plot:
        plot(results, [cluster for cluster in clusters if cluster in _README_CLUSTERS] or clusters, args.readme_plot)
    report.finish(args, machine, records)


if __name__ == "__main__":
    report.run(main)
