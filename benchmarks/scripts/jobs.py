"""Runs an unchanged script with a slow or a killed worker, and reads the time of its steps."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.scripts.launchers import gosgd_run, torchrun

Figures = dict[str, Any]
Steps = list[dict[str, float]]

_TIME_TO_END_S = 40


class Launcher(NamedTuple):
    """The command that starts a script, and the rank that is killed after a third of the steps.

    Attributes:
        stops: whether the job is stopped after two thirds of them, and started again.
        limit_bytes: of each GPU's memory; 0 for none.
    """

    command: list[str]
    kill: int | None = None
    stops: bool = False
    limit_bytes: int = 0


LAUNCHERS = {
    "torchrun": Launcher(torchrun(2)),
    "gosgd": Launcher(gosgd_run(2)),
    "fast-killed": Launcher(gosgd_run(2), kill=0),
    "slow-killed": Launcher(gosgd_run(2), kill=1),
}
GOSSIP = Launcher([*gosgd_run(2), "--exchange", "method=gosgd"])


class Pace(NamedTuple):
    """The steps of a job, and the `module` and `sample_s` of slow_worker/sitecustomize.py.

    Attributes:
        busy_loops: if there are any, each of two ranks has one core, and the second shares it with them.
    """

    steps: int
    module: str
    sample_s: Sequence[float]
    busy_loops: int = 0


def run_job(launcher: Launcher, script: Sequence[str], pace: Pace, folder: Path, limit_s: float) -> Figures:
    """Run a script in a folder, which keeps its output, and return the figures of the job.

    A job that exceeds the limit is ended. Its exit code is None.
    """
    folder = folder.resolve()
    (folder / "steps").mkdir(parents=True)
    command = [sys.executable, "-m", *launcher.command, *script]
    variables = environment(launcher, pace, folder)
    load, began = os.getloadavg()[0], time.monotonic()
    with _busy_loops(pace), (folder / "output.txt").open("w") as output:
        for _ in range(1 + launcher.stops):
            process = subprocess.Popen(command, cwd=folder, env=variables, stdout=output, stderr=subprocess.STDOUT)
            try:
                exit_code = process.wait(limit_s)
            except subprocess.TimeoutExpired:
                exit_code = None
            finally:
                end(process)
            if exit_code != 0:
                break
    lines = (folder / "output.txt").read_text(errors="replace").splitlines()
    return {
        "exit_code": exit_code,
        "command_s": time.monotonic() - began,
        **step_figures(folder, launcher.kill),
        "division": [line[line.index("batches:") :] for line in lines if "batches:" in line],
        "load_average": load,
    }


def _cores(pace: Pace) -> list[int]:
    return sorted(os.sched_getaffinity(0))[:2] if pace.busy_loops else []


@contextlib.contextmanager
def _busy_loops(pace: Pace) -> Iterator[None]:
    loops = [subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"]) for _ in range(pace.busy_loops)]
    try:
        for loop in loops:
            os.sched_setaffinity(loop.pid, _cores(pace)[-1:])
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def environment(launcher: Launcher, pace: Pace, folder: Path) -> dict[str, str]:
    """Return the variables that load the hook of slow_worker/sitecustomize.py into a job."""
    slow_worker = {
        "folder": str(folder / "steps"),
        "module": pace.module,
        "sample_s": pace.sample_s,
        "kill": launcher.kill,
        "kill_after": pace.steps // 3,
        "cores": _cores(pace),
        "stop_after": 2 * pace.steps // 3 if launcher.stops else None,
        "limit_bytes": launcher.limit_bytes,
    }
    inherited = [str(Path(path).resolve()) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    return os.environ | {
        "PYTHONPATH": os.pathsep.join([str(Path(__file__).resolve().with_name("slow_worker")), *inherited]),
        "SLOW_WORKER": json.dumps(slow_worker),
        "OMP_NUM_THREADS": "1",
        "ACCELERATE_USE_CPU": str(not torch.cuda.is_available()),  # otherwise each process of torchrun trains alone
        "HF_HOME": str(folder / "cache"),
        "HF_HUB_OFFLINE": "1",
        "USE_HUB_KERNELS": "0",
    }


def end(process: subprocess.Popen[bytes]) -> None:
    """End a launcher, and wait for it."""
    process.terminate()  # both launchers then end their workers
    try:
        process.wait(_TIME_TO_END_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def recorded_steps(folder: Path) -> dict[int, list[Steps]]:
    """Return for each rank the steps of its processes, in the order in which these began."""
    ranks: dict[int, list[Steps]] = {}
    for path in sorted(folder.glob("steps/*.jsonl")):
        if steps := [json.loads(line) for line in path.read_text().splitlines()]:
            ranks.setdefault(int(path.stem.split("-")[0]), []).append(steps)
    return {rank: sorted(processes, key=lambda steps: steps[0]["began"]) for rank, processes in ranks.items()}


def step_figures(folder: Path, killed_rank: int | None) -> Figures:
    """Return the seconds from the first to the last step, and what each process of each rank has computed."""
    ranks = recorded_steps(folder)
    # A restarted script may still repeat steps when the training is over, so the others tell when it has ended.
    ends = [processes[-1][-1]["ended"] for rank, processes in ranks.items() if rank != killed_rank]
    starts = [processes[0][0]["began"] for processes in ranks.values()]
    return {
        "steps_s": max(ends) - min(starts) if ends else None,
        "peak_bytes": max((steps[-1]["peak"] for processes in ranks.values() for steps in processes), default=0),
        "reserved_bytes": max(
            (steps[-1]["reserved"] for processes in ranks.values() for steps in processes), default=0
        ),
        "was_killed": (folder / "steps" / "killed").exists(),
        "steps": [[len(steps) for steps in processes] for processes in ranks.values()],
        "samples": [sum(step["samples"] for steps in processes for step in steps) for processes in ranks.values()],
    }
