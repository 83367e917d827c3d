"""The part of a healthy step that `gosgd run` spends on its diagnosis of hangs and damage.

python -m benchmarks.scripts.diagnosis_cost --json benchmarks/results/scripts_diagnosis_cost.json

It is smaller than the noise between two runs, so it is measured inside one: the profiler's time for the calls of the
training, which includes the profiler's own, and the CPU time of the thread that reports.
"""

import json
import tempfile
from pathlib import Path

from benchmarks.common import command_line, report
from benchmarks.scripts import launchers, profiled_training


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.diagnosis_cost", __doc__)
    command.add_argument("--step-s", type=command_line.above_zero, default=0.02, help="sleep of a step")
    command.add_argument("--steps", type=command_line.COUNT, default=1000, help="of the run")
    given, machine = command_line.begin(command, arguments, steps=5)
    with tempfile.TemporaryDirectory() as name:
        launchers.run(
            launchers.gosgd_run(2), [profiled_training.__file__, str(given.steps), str(given.step_s)], Path(name)
        )
        ranks = [json.loads(Path(name, f"{rank}.json").read_text()) for rank in range(2)]
    rows = []
    for rank, one in enumerate(ranks):
        one["fraction"] = (one["calls_ms"] + one["thread_ms"]) / one["step_ms"]
        times = (f"{one[figure]:.3f}" for figure in ("step_ms", "calls_ms", "thread_ms"))
        rows.append((str(rank), *times, f"{one['fraction']:.2%}"))
    print(report.table(("rank", "step, ms", "calls, ms", "thread, ms", "part of the step"), rows))
    report.finish(given, machine, {"ranks": ranks})


if __name__ == "__main__":
    report.run(main)
