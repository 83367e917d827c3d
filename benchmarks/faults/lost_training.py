"""Seconds of training that a job with default checkpoints loses to SIGKILL of one worker, and then of all processes.

The model is one weight with a constant gradient, so its value tells how much training it contains. Steps only sleep,
which lets the jobs of all methods run side by side.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import psutil
import torch

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.train_command import ROOT

METHODS = {
    "fully_sync": {"method": "fully_sync"},
    "persyn": {"method": "persyn"},
    "easgd": {"method": "easgd"},
    "easgd, async": {"method": "easgd", "mode": "async"},
    "downpour": {"method": "downpour"},
    "gosgd": {"method": "gosgd"},
}
_STEP_S = 0.1
_VICTIM = 1


class Reading(NamedTuple):
    """The state of the worker that will be killed, before one of its steps."""

    time: float
    pid: int
    weight: float


def loop(worker: gosgd.Worker) -> None:
    """Raise the weight by the same amount in each step."""
    layer = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.01)
    torch.nn.init.zeros_(layer.weight)
    model = worker.attach(layer, optimizer)
    for _ in worker.steps():
        if worker.rank == _VICTIM:
            with (worker.run_dir / "readings").open("a") as file:
                print(json.dumps(Reading(time.time(), os.getpid(), layer.weight.item())), file=file)
        optimizer.zero_grad()
        model(-torch.ones(1)).backward()
        optimizer.step()
        time.sleep(_STEP_S)


@contextlib.contextmanager
def _job(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start or resume the job, and kill all its processes at the end."""
    command = [sys.executable, "-m", "gosgd", "train", str(folder / "job.yaml"), "--resume", "auto"]
    with (folder / "log").open("a") as log:
        environment = os.environ | {"GOSGD_SHM_DIR": str(folder)}
        launcher = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log)
    try:
        yield launcher
    finally:
        family = (
            [] if launcher.poll() is not None else [launcher, *psutil.Process(launcher.pid).children(recursive=True)]
        )
        for number in (signal.SIGSTOP, signal.SIGKILL):  # or else a process could react to the death of another
            for process in family:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
        launcher.wait()


def _readings(folder: Path, launcher: subprocess.Popen[bytes], process: int, seconds: float) -> list[Reading]:
    """Wait until the victim's process with this index has trained for `seconds`, and return its readings."""
    path = folder / "run" / "readings"
    while launcher.poll() is None:
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        readings = [Reading(*json.loads(line)) for line in lines]
        pids = [*dict.fromkeys(reading.pid for reading in readings)][process : process + 1]
        own = [reading for reading in readings if reading.pid in pids]
        if own and own[-1].time - own[0].time >= seconds:
            return own
        time.sleep(0.5)
    raise RuntimeError(f"the job has ended:\n{(folder / 'log').read_text()}")


def _lost_s(before: list[Reading], after: list[Reading]) -> float:
    """Return how long before its death the process first had the weight with which its successor begins."""
    reached = next((reading for reading in before if reading.weight >= after[0].weight), before[-1])
    return before[-1].time - reached.time


def _measure(method: str, kill_after_s: float) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="gosgd-lost-") as name:
        folder = Path(name)
        run = {"dir": str(folder / "run"), "workers": 2, "tensorboard": False}
        settings = {"name": "lost", "loop": {"name": "benchmarks.faults.lost_training:loop"}, "run": run}
        (folder / "job.yaml").write_text(
            json.dumps(settings | {"exchange": METHODS[method], "train": {"steps": 10**6}})
        )
        with _job(folder) as launcher:
            first = _readings(folder, launcher, 0, kill_after_s)
            os.kill(first[-1].pid, signal.SIGKILL)
            second = _readings(folder, launcher, 1, kill_after_s)
        with _job(folder) as launcher:
            third = _readings(folder, launcher, 2, 0)
    return {"worker_lost_s": _lost_s(first, second), "job_lost_s": _lost_s(second, third)}


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.lost_training", __doc__)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=[*METHODS])
    parser.add_argument("--seconds", type=float, default=160, help="of training before each kill")
    given, found = command_line.begin(parser, arguments, methods=["persyn"], seconds=1)
    with ThreadPoolExecutor(len(given.methods)) as pool:
        futures = {method: pool.submit(_measure, method, given.seconds) for method in given.methods}
    results = {method: future.result() for method, future in futures.items()}
    rows = [[method, *(f"{seconds:.1f}" for seconds in lost.values())] for method, lost in results.items()]
    print(report.table(["lost seconds", "one worker killed", "whole job killed"], rows))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
