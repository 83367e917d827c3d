"""Time and memory of models of transformers under `gosgd run` and torchrun, with equal cores or a slow one.

python -m benchmarks.scripts.real_models --json benchmarks/results/scripts_real_models.json
"""

import contextlib
import itertools
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import command_line, report
from benchmarks.scripts import launchers


class Case(NamedTuple):
    """A job of real_training.py. Its rank 1 shares a core with some busy loops.

    Attributes:
        interleaved: whether the jobs of both launchers take turns every few steps. The speed of a shared machine
            changes more between two jobs than the launchers differ.
    """

    model: str
    steps: int
    rows: int
    turns: int = 1
    busy_loops: int = 0
    options: tuple[str, ...] = ()
    interleaved: bool = False


CASES = {
    "equal-llama": Case("narrow-llama", 200, 4, turns=3, interleaved=True),
    "equal-vit": Case("narrow-vit", 200, 4, turns=3, interleaved=True),
    "slow-llama": Case("llama", 300, 32, busy_loops=2),
    "slow-vit": Case("vit", 300, 32, busy_loops=2),
    "slow-resnet": Case("resnet", 60, 32, busy_loops=2),
    "memory-128k": Case("narrow-128k", 2, 8, options=("--exchange=split=[3,1]",)),
    "memory-distilgpt2": Case("distilgpt2", 2, 4, options=("--exchange=split=[3,1]",)),
}
_FIGURES = ("job_s", "step_ms", "step_cpu_ms", "peak_mib_0", "peak_mib_1")
_HEADER = ("case", "gosgd run over", "job", "step", "its CPU time", "peak of rank 0", "of rank 1", "estimated job")
_ESTIMATE = re.compile(r"timed steps took ([\d.]+) s; torchrun would need about ([\d.]+) s")


@contextlib.contextmanager
def busy_loops(count: int) -> Iterator[None]:
    """Keep the core of rank 1 busy. Each loop has its own session like a rank, by which Linux may divide the time."""
    with contextlib.ExitStack() as loops:
        for _ in range(count):
            command = [sys.executable, "-c", f"import os\nwhile os.getppid() == {os.getpid()}: pass"]
            loop = loops.enter_context(subprocess.Popen(command, start_new_session=True))
            loops.callback(loop.kill)
            os.sched_setaffinity(loop.pid, [max(os.sched_getaffinity(0))])
        yield


def run_job(case: Case, launcher: str, **variables: str) -> dict[str, Any]:
    """Return the figures of a job. "by hand" is torchrun with batches in the ratio of the cores' speeds."""
    slow_rows = 2 * case.rows // (case.busy_loops + 2) if launcher == "by hand" else case.rows
    numbers = case.steps, 2 * case.rows - slow_rows, slow_rows
    script = [str(Path(__file__).with_name("real_training.py")), case.model, *map(str, numbers)]
    command = [*launchers.gosgd_run(2), *case.options] if launcher == "gosgd" else launchers.torchrun(2)
    with tempfile.TemporaryDirectory() as folder, busy_loops(case.busy_loops):
        output = launchers.run(command, script, Path(folder), **variables)
        first, second = (json.loads(Path(folder, f"{rank}.json").read_text()) for rank in (0, 1))
    estimate = _ESTIMATE.search(output)
    return {
        "estimated_ratio": estimate and float(estimate[1]) / float(estimate[2]),
        "job_s": sum(first["wall_s"]),
        "step_ms": 1000 * statistics.median(first["wall_s"]),
        "step_cpu_ms": 1000 * statistics.median(first["cpu_s"]),
        "peak_mib_0": first["peak_mib"],
        "peak_mib_1": second["peak_mib"],
        "lines": [line for line in output.splitlines() if line.startswith("batches:") or "timed steps" in line],
    }


def run_jobs(case: Case, order: list[str]) -> dict[str, dict[str, Any]]:
    """Return the figures of each launcher's job."""
    if not case.interleaved:
        return {launcher: run_job(case, launcher) for launcher in order}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as pipes, ThreadPoolExecutor() as threads:
        for launcher, rank in itertools.product(order, (0, 1)):
            os.mkfifo(path := Path(folder, f"{launcher}-{rank}"))
            pipe = pipes.enter_context(path.open("r+b", buffering=0))  # a pipe that nobody has open loses its bytes
            if launcher == order[0]:
                pipe.write(b".")
        jobs = {
            own: threads.submit(run_job, case, own, OWN_TURN=f"{folder}/{own}", OTHER_TURN=f"{folder}/{other}")
            for own, other in itertools.permutations(order)
        }
        return {launcher: job.result() for launcher, job in jobs.items()}


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.real_models", __doc__)
    command.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    command.add_argument(
        "--turns", type=command_line.COUNT, help="runs of each launcher, in place of those of each case"
    )
    command.add_argument("--steps", type=command_line.COUNT, help="in place of those of each case")
    given, machine = command_line.begin(command, arguments, cases=["equal-vit"], turns=1, steps=3)
    results, rows = {}, []
    for name in given.cases:
        case = CASES[name]._replace(steps=given.steps or CASES[name].steps, turns=given.turns or CASES[name].turns)
        rivals = ["torchrun", "by hand"] if case.busy_loops else ["torchrun"]
        orders = itertools.cycle([[*rivals, "gosgd"], ["gosgd", *rivals]])
        results[name] = turns = [run_jobs(case, next(orders)) for _ in range(case.turns)]
        estimates = [ratio for turn in turns if (ratio := turn["gosgd"]["estimated_ratio"])]
        for rival in rivals:
            ratios = ([turn["gosgd"][figure] / turn[rival][figure] for turn in turns] for figure in _FIGURES)
            estimate = report.spread(estimates).text(2) if estimates and rival == "torchrun" else ""
            rows.append((name, rival, *(report.spread(one).text(2) for one in ratios), estimate))
            report.progress(" | ".join(rows[-1]))
        report.finish(given, machine, {"cases": results})  # an interrupted benchmark keeps its complete cases
    print(report.table(_HEADER, rows))


if __name__ == "__main__":
    report.run(main)
