"""Measure the wall-clock time of the recipe `digits` with and without a `simulate` section, in alternating pairs."""

import tempfile
from pathlib import Path

from benchmarks.common import command_line, report
from benchmarks.common.train_command import Settings, recipe
from benchmarks.simulation.fidelity import METHODS
from benchmarks.simulation.jobs import train

SIMULATE = {"step_time": 0.1, "jitter": 0.5, "bandwidth": "1Gbit/s", "latency": "1ms"}


def seconds_per_step(settings: Settings) -> float:
    """Return the time from the first step to the final merge, divided by the local steps of all workers."""
    with tempfile.TemporaryDirectory() as folder:
        summary = train(settings, Path(folder, "run")).summary
    return float(summary["seconds"] / summary["steps_total"])


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.overhead", __doc__)
    add = command.add_argument
    add("--methods", type=command_line.some_of(METHODS), default="gosgd,downpour,persyn,ring", help="to measure")
    add("--workers", type=command_line.COUNT, default=8, help="workers of each job")
    add("--steps", type=command_line.COUNT, default=100, help="local steps of each worker")
    add("--pairs", type=command_line.COUNT, default=3, help="pairs of jobs for each method")
    given, machine = command_line.begin(command, arguments, methods="gosgd", workers=2, steps=5, pairs=1)
    base = recipe("digits") | {"run": {"workers": given.workers, "checkpoint_every": 0}}
    base["train"]["steps"] = given.steps
    base["optimizer"]["lr"] = 0.01  # with server_lr 1, Downpour adds up the updates of all workers
    results = {}
    for method in given.methods.split(","):
        normal = base | {"exchange": METHODS[method]}
        jobs = normal, normal | {"simulate": SIMULATE}
        results[method] = [list(map(seconds_per_step, jobs)) for _ in range(given.pairs)]
    rows = [
        [method, report.spread(real for real, _ in pairs).text(2, 1e3), report.spread(b / a for a, b in pairs).text(2)]
        for method, pairs in results.items()
    ]
    print(report.table(["method", "normal job, ms per local step", "simulated over normal"], rows))
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
