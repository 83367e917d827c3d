"""Measure the time and memory of whole `gosgd train` commands with many simulated workers, beside a plain loop."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report
from gosgd.launch.diagnosis.local_ranks import child_pids

METHODS = {"gosgd": {"method": "gosgd", "rho": 0.25}, "ring": {"method": "matrix", "schedule": "ring"}}
PLAIN_LOOP = "plain_loop"
_SAMPLING_SHARE = 0.02
"""Share of one CPU for reading the memory of all processes."""


def command_of(program: str, root: Path, workers: int, steps: int, folder: Path) -> list[str]:
    """Return the command that trains the job of the plain loop with one of `METHODS`, or that loop itself."""
    if program == PLAIN_LOOP:
        return [sys.executable, str(Path(__file__).with_name("plain_loop.py")), str(root), str(workers), str(steps)]
    job = {
        "name": program,
        "data": {"name": "fashion_mnist", "root": str(root), "batch_size": 32},
        "model": {"name": "mlp", "hidden": [64]},
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "exchange": METHODS[program],
        "train": {"steps": steps, "sampling": "independent"},
        "run": {
            "dir": str(folder / "run"),
            "device": "cpu",
            "eval_every": 64,
            "checkpoint_every": 0,  # the plain loop saves none
            "tensorboard": False,
        },
        "simulate": {"step_time": 0.1, "jitter": 0.7, "bandwidth": "1Gbit/s"},
    }
    (folder / "job.yaml").write_text(json.dumps(job))
    return [sys.executable, "-m", "gosgd", "train", str(folder / "job.yaml"), f"--workers={workers}"]


def memory_of(pid: int) -> int:
    """Return the proportional set size of a process and its descendants, in which shared pages count once."""
    with contextlib.suppress(OSError, IndexError):  # it has just ended
        kilobytes = Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss:")[2].split()[0]
        return 1024 * int(kilobytes) + sum(map(memory_of, child_pids(pid)))
    return 0


def measure(command: list[str]) -> dict[str, Any]:
    """Run a command, and return its wall-clock time, CPU time, largest sampled memory and warnings."""
    memory, ended = [0], threading.Event()

    def sample(pid: int) -> None:
        pause_s = 1.0
        while not ended.wait(pause_s):
            began = time.thread_time()
            memory.append(memory_of(pid))
            pause_s = max(1.0, (time.thread_time() - began) / _SAMPLING_SHARE)

    before = os.times()
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=environment
    ) as job:
        threading.Thread(target=sample, args=(job.pid,), daemon=True).start()
        _, output = job.communicate()
    after = os.times()
    ended.set()
    if job.returncode:
        raise RuntimeError(f"{' '.join(command)} has failed:\n{output[-3000:]}")
    return {
        "seconds": after.elapsed - before.elapsed,
        "cpu_seconds": after.children_user + after.children_system - before.children_user - before.children_system,
        "memory_bytes": max(memory),
        "warnings": [line for line in output.splitlines() if "warning" in line or "no step for" in line],
    }


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.many_workers", __doc__)
    add = command.add_argument
    add("--data-root", type=Path, default=Path("data"), help="folder with the compressed files of Fashion-MNIST")
    add(
        "--programs",
        type=command_line.some_of([PLAIN_LOOP, *METHODS]),
        default="plain_loop,gosgd",
        help="the first is the baseline",
    )
    add("--workers", type=command_line.wholes(2), default="8,64", help="sizes of the jobs")
    add("--steps", type=command_line.COUNT, default=256, help="local steps of each worker")
    add("--repeats", type=command_line.COUNT, default=3, help="rounds in which the programs alternate")
    given, machine = command_line.begin(command, arguments, workers="2", steps=4, repeats=1)
    programs = given.programs.split(",")
    results: dict[int, dict[str, list[dict[str, Any]]]] = {}
    rows = []
    for workers in map(int, given.workers.split(",")):
        runs = results[workers] = {program: [] for program in programs}
        for program in programs * given.repeats:
            with tempfile.TemporaryDirectory() as folder:
                runs[program].append(measure(command_of(program, given.data_root, workers, given.steps, Path(folder))))
            report.progress(f"{program}, {workers} workers: {runs[program][-1]['seconds']:.1f} s")
        for program, own in runs.items():
            pairs = zip(own, runs[programs[0]], strict=True)
            ratio = report.spread(run["seconds"] / baseline["seconds"] for run, baseline in pairs)
            wall, cpu, memory = (
                report.spread(run[key] for run in own) for key in ("seconds", "cpu_seconds", "memory_bytes")
            )
            rows.append([program, str(workers), wall.text(1), ratio.text(2), cpu.text(1), memory.text(2, 1e-9)])
    print(report.table(["program", "workers", "seconds", f"relative to {programs[0]}", "CPU seconds", "GB"], rows))
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
