"""Repeat asynchronous jobs with one seed on varying CPUs and under varying load, and count their distinct results."""

import hashlib
import os
import tempfile
from pathlib import Path

from safetensors.numpy import load_file

from benchmarks.common import command_line, report
from benchmarks.common.train_command import Settings
from benchmarks.simulation.fidelity import METHODS, SIMULATE, job
from benchmarks.simulation.jobs import FORK, train

ASYNCHRONOUS = ("gosgd", "easgd_async", "downpour")
_OF_CURVES = ("step", "job_step", "simulated_seconds", "loss", "test_loss", "consensus_error", "new_sent_bytes")


def _spin() -> None:
    while True:
        pass


def digest_of(settings: Settings, repeat: int) -> str:
    """Train beside 0 to 2 busy processes, on one CPU or all. Return a hash of the weights and the learning curves."""
    cpus = sorted(os.sched_getaffinity(0))[: 1 if repeat % 2 else None]
    busy = [FORK.Process(target=_spin, daemon=True) for _ in range(repeat % 3)]
    for process in busy:
        process.start()
    try:
        with tempfile.TemporaryDirectory() as folder:
            run = train(settings, Path(folder, "run"), [lambda: os.sched_setaffinity(0, cpus)])
            weights = load_file(Path(folder, "run/final/model.safetensors"))
    finally:
        for process in busy:
            process.kill()
            process.join()
    curves = [[line.get(key) for key in _OF_CURVES] for line in (*run.evaluations, *run.worker_lines)]
    return hashlib.sha256(
        repr(curves).encode() + b"".join(weights[key].tobytes() for key in sorted(weights))
    ).hexdigest()


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.repeats", __doc__)
    add = command.add_argument
    add("--methods", type=command_line.some_of(METHODS), default=",".join(ASYNCHRONOUS), help="to repeat")
    add("--repeats", type=command_line.whole(2), default=10, help="runs in simulated time; two more use the wall clock")
    given, machine = command_line.begin(command, arguments, methods="gosgd", repeats=2)
    results = {}
    for method in given.methods.split(","):
        settings = job(METHODS[method], workers=4, steps=48)
        settings["run"]["eval_every"] = 10
        simulated = {digest_of(settings | {"simulate": SIMULATE}, repeat) for repeat in range(given.repeats)}
        results[method] = [len(simulated), len({digest_of(settings, repeat) for repeat in range(2)})]
    header = ["method", f"distinct results of {given.repeats} simulated runs", "of 2 normal runs"]
    print(report.table(header, [[method, *map(str, counts)] for method, counts in results.items()]))
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
