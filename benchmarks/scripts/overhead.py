"""The time of a step among equal workers under `gosgd run`, over that under torchrun.

python -m benchmarks.scripts.overhead --json benchmarks/results/scripts_overhead.json
"""

import argparse
import itertools
import statistics
import tempfile
from pathlib import Path

from benchmarks.common import command_line, report
from benchmarks.scripts import training
from benchmarks.scripts.jobs import LAUNCHERS, Figures, Pace, recorded_steps, run_job

WARM_UP = 20
_LIMIT_S = 600


def step_times(launcher: str, given: argparse.Namespace) -> Figures:
    """Run the own loop for one epoch, and return the median and the mean time between the ends of two steps."""
    steps = WARM_UP + given.steps
    script = [training.__file__, "loop", f"--samples={2 * training.BATCH * steps}", f"--width={given.width}"]
    pace = Pace(steps, "Embedding", 2 * [given.step_s / training.BATCH])
    with tempfile.TemporaryDirectory() as name:
        job = run_job(LAUNCHERS[launcher], script, pace, Path(name), _LIMIT_S)
        if job["exit_code"] != 0:
            raise RuntimeError(f"the job of {launcher} has failed:\n{Path(name, 'output.txt').read_text()}")
        (recorded,) = recorded_steps(Path(name))[0]
    times = [1000 * (b["ended"] - a["ended"]) for a, b in itertools.pairwise(recorded[WARM_UP - 1 :])]
    return job | {"median_ms": statistics.median(times), "mean_ms": statistics.mean(times)}


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.overhead", __doc__)
    command.add_argument("--step-s", type=command_line.above_zero, default=0.02, help="sleep of a step")
    command.add_argument("--steps", type=command_line.COUNT, default=150, help="timed steps of a run")
    command.add_argument("--turns", type=command_line.COUNT, default=4, help="pairs of runs")
    command.add_argument("--width", type=command_line.COUNT, default=training.WIDTH, help="of the hidden layer")
    given, machine = command_line.begin(command, arguments, steps=5, turns=1, step_s=0.002)
    orders = itertools.cycle([("torchrun", "gosgd"), ("gosgd", "torchrun")])
    turns = [{name: step_times(name, given) for name in next(orders)} for _ in range(given.turns)]
    rows, ratios = [], {}
    for figure in ("median_ms", "mean_ms"):
        ratios[figure] = [turn["gosgd"][figure] / turn["torchrun"][figure] for turn in turns]
        times = [report.spread(turn[name][figure] for turn in turns).text(2) for name in ("torchrun", "gosgd")]
        rows.append((figure.removesuffix("_ms"), *times, report.spread(ratios[figure]).text()))
    print(report.table(("step", "torchrun, ms", "gosgd run, ms", "ratio"), rows))
    report.finish(given, machine, {"turns": turns, "ratios": ratios})


if __name__ == "__main__":
    report.run(main)
