"""Checks a GPU machine in eight minutes, without downloads; see docs/reference/gpus.md.

These parts pass or fail, and run side by side:
  jobs          the README's commands, the methods, the regularizers, killed workers, and a GPT with `modulo`
  tests         all GPU tests that the machine allows; those of NCCL need two or three GPUs

These parts compile meanwhile, and are then timed one after another on the first GPU, with random data:
  messages      writing and merging a message of GPT-2, beside torchft's FP8 kernels if torchft is installed
  steps         a step of the recipe `gpt2`, beside a tuned plain loop, and with three `modulo` messages
  regularizers  a step of a wide ResNet with SHADE, REVE and VCL, beside one without

The exit code is 1 if a row has failed or has not finished. A missed target does not change it.
"""

import argparse
import os
import tempfile
import time
from contextlib import ExitStack, closing
from itertools import chain, zip_longest
from pathlib import Path

import torch

from benchmarks.common import command_line, report
from benchmarks.gpu import jobs, machine, marked_tests, messages, steps
from benchmarks.gpu.commands import Command, run_side_by_side
from benchmarks.gpu.results import HEADER, PROBLEMS, Results, notes, summary
from benchmarks.gpu.timing import Measurement, Setup
from gosgd.utils.usable_processors import usable_processors

TIMED_PARTS = {"messages": (messages.PART, 35), "steps": (steps.GPT2, 60), "regularizers": (steps.REGULARIZERS, 30)}
"""Each with its time limit in seconds."""
PARTS = ("jobs", "tests", *TIMED_PARTS)


def _commands(given: argparse.Namespace, scratch: Path, gpus: int) -> dict[str, list[Command]]:
    commands = {}
    if "jobs" in given.parts:
        commands["jobs"] = jobs.commands(scratch, given.device, gpus, given.quick)
    if "tests" in given.parts:
        commands["tests"] = [marked_tests.command(path, scratch) for path in marked_tests.files()]
    return {
        part: [one for one in found if not given.only or any(word in one.name for word in given.only)]
        for part, found in commands.items()
    }


def check(given: argparse.Namespace, gpus: int, logs: Path, results: Results) -> None:
    """Run the chosen parts, and enter their rows into `results`."""
    deadline = time.monotonic() + given.limit
    timed_parts = {name: entry for name, entry in TIMED_PARTS.items() if name in given.parts}
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gpu-check-")))
        # Killed processes leave their shared memory behind.
        shared_memory = tempfile.TemporaryDirectory(
            prefix="gpu-check-", dir=os.environ.get("GOSGD_SHM_DIR", "/dev/shm")
        )
        os.environ |= {"GOSGD_SHM_DIR": stack.enter_context(shared_memory), "OMP_NUM_THREADS": "1"}
        commands = _commands(given, scratch, gpus)
        for name, found in commands.items():
            for command in found:
                results.plan(name, command.name, group=command.group)
        for name, (part, _) in timed_parts.items():
            for timing in part.timings:
                results.plan(name, timing.name, target=timing.target, unit="" if timing.baseline else "ms")

        setup = Setup(torch.device("cuda:0" if gpus else "cpu"), given.quick, scratch)
        measurements = {
            name: stack.enter_context(closing(Measurement(name, part, setup, logs, deadline)))
            for name, (part, _) in timed_parts.items()
        }
        alternating = list(filter(None, chain.from_iterable(zip_longest(*commands.values()))))
        run_side_by_side(alternating, given.lanes, deadline, logs, results)
        for measurement in measurements.values():
            measurement.wait_until_prepared()
        for name, (_, limit_s) in timed_parts.items():
            report.progress(f"timing {name}")
            measurements[name].measure(time.monotonic() + limit_s, results)
            measurements[name].close()


def main(arguments: list[str] | None = None) -> None:
    """Run the check and print its table."""
    parser = command_line.parser("gpu", __doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--only", nargs="+", metavar="TEXT", help="run only the jobs and test files with such a name")
    parser.add_argument(
        "--out", type=Path, default=Path("runs/gpu-check"), metavar="DIR", help="for the logs, and for results.json"
    )
    parser.add_argument(
        "--limit",
        type=command_line.above_zero,
        default=330.0,
        metavar="SECONDS",
        help="time limit of the jobs, the tests and the compilations (default: 330)",
    )
    parser.add_argument(
        "--lanes",
        type=command_line.COUNT,
        default=max(1, usable_processors() * 3 // 4),
        help="jobs and test files that run at the same time (default: three for every four CPUs)",
    )
    parser.add_argument("--commit", help="the commit to record, for a copy of the source without git")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu only tries out the check")
    given, found = command_line.begin(parser, arguments)
    if given.device == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    elif not torch.cuda.is_available():
        parser.error("got --device cuda on a machine without a GPU that torch can use, expected one; try --device cpu")
    logs = given.out.resolve() / "logs"
    try:
        logs.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        parser.error(f"got --out {given.out}, expected a folder that can be written to: {error.strerror}")
    found |= machine.describe(given.device, given.commit)
    settings = {name: getattr(given, name) for name in ("parts", "only", "limit", "lanes", "device", "quick")}
    path = given.json or given.out / "results.json"
    results, began = Results(path, {"machine": found, "settings": settings}), time.monotonic()
    try:
        check(given, len(found["gpus"]), logs, results)
    finally:
        print("", report.table(HEADER, summary(results.rows)), "", *notes(results.rows), sep="\n")
        print(f"\n{time.monotonic() - began:.0f} s; the results are in {path}, and the logs in {logs}")
    if not results.rows:
        parser.error(f"got --only {' '.join(given.only)}, expected a part of the name of a job or a test file")
    if any(row["status"] in PROBLEMS for row in results.rows):
        raise SystemExit(1)


if __name__ == "__main__":
    report.run(main)
