"""Time from a SIGKILL or a SIGSTOP of one of four workers until the others have completed a step without it.

`balanced_sync` and real torchft train the CNN of the recipes (200K parameters), each with several time limits. A pass
sleeps for the rest of its time, so that the workers do not compete for the processor. Every measurement has new
processes; the signal hits each rank in turn, at a random moment of a step.
"""

import itertools
import multiprocessing
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
from torch import nn

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.torchft_job import TorchftJob, TorchftWorker, free_port, require_torchft
from benchmarks.common.training_loops import NETWORKS
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync, Part
from gosgd.gossip.runtime.job import Job
from gosgd.launch.process_setup import PR_SET_PDEATHSIG, prctl

WORKERS = 4
SIGNALS = [signal.SIGKILL, signal.SIGSTOP]
LIMITS_S = {"balanced_sync": [5.0, 1.0], "torchft": [5.0, 1.0, 0.1]}
"""`silence_s`, and torchft's limit for heartbeats. The first is the default; `silence_s` is at least 1."""
_NETWORK = NETWORKS["200k"]
_BATCH = 3
"""Samples of each worker. Those of a lost one can be divided among the other three."""
_STEPS_BEFORE = 6
_PATIENCE_S = 120.0
_PROCESSES = multiprocessing.get_context("forkserver")


class Setting(NamedTuple):
    """An engine with its time limit, and the duration of a worker's pass if all have equal parts."""

    engine: str
    limit_s: float
    pass_s: float


def _backward(model: nn.Module, samples: int, fraction: float, pass_s: float) -> None:
    ends_at = time.monotonic() + pass_s * samples / _BATCH
    (fraction * model(torch.randn(samples, *_NETWORK.shape)).square().mean()).backward()
    time.sleep(max(0.0, ends_at - time.monotonic()))


def _balanced_steps(setting: Setting, directory: ShmDirectory, rank: int) -> Iterator[int]:
    """Train, and yield the number of workers after each step."""
    model = _NETWORK.build()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    job = Job(rank, WORKERS, rank, directory, supervised=True)
    exchange = gosgd.attach(model, optimizer, method="balanced_sync", job=job, silence_s=setting.limit_s)
    assert isinstance(exchange, BalancedSync)

    def backward(part: Part) -> None:
        _backward(model, part.samples.stop - part.samples.start, part.fraction, setting.pass_s)

    while True:
        exchange.compute_gradient(backward, samples=WORKERS * _BATCH)
        optimizer.step()
        yield int(exchange.stats()["workers"] or 0)


def _torchft_steps(setting: Setting, job: TorchftJob, rank: int) -> Iterator[int]:
    model = _NETWORK.build()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    worker = TorchftWorker(job, rank, model, optimizer)
    while True:
        worker.manager.start_quorum()
        optimizer.zero_grad()
        _backward(model, _BATCH, 1.0, setting.pass_s)
        if worker.average_gradients():
            optimizer.step()
            yield worker.manager.num_participants()


def _report_steps(steps: Callable[[], Iterator[int]], parent: Connection) -> None:
    for workers in steps():
        parent.send((time.monotonic(), workers))


def _run(function: Callable[[], None], log: Path) -> None:
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    function()


def _start(stack: ExitStack, function: Callable[[], None], log: Path) -> BaseProcess:
    process = _PROCESSES.Process(target=_run, args=(function, log))
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return process


def _next_step(worker: Connection, log: Path) -> tuple[float, int]:
    """Return when a worker has ended its next step, and how many workers have taken part."""
    try:
        if wait([worker], _PATIENCE_S):
            return cast(tuple[float, int], worker.recv())
    except EOFError:
        pass
    raise RuntimeError(f"a worker has made no further step:\n{log.read_text()}")


def measure(setting: Setting, number: signal.Signals, victim: int, phase: float) -> dict[str, float]:
    """Return the seconds of a usual step, and those from the signal to the end of the first step without the victim.

    Args:
        phase: part of a step after which the signal is sent.
    """
    with ExitStack() as stack:
        (directory,) = stack.enter_context(job_directories(1, WORKERS))
        log = directory.path / "output.log"
        steps = partial(_balanced_steps, setting, directory)
        if setting.engine == "torchft":
            job = TorchftJob(WORKERS, free_port(), setting.limit_s, setting.pass_s)
            _start(stack, job.serve_lighthouse, log)
            steps = partial(_torchft_steps, setting, job)
        workers, processes = [], []
        for rank in range(WORKERS):
            ours, theirs = _PROCESSES.Pipe(duplex=False)
            workers.append(stack.enter_context(ours))
            with theirs:
                processes.append(_start(stack, partial(_report_steps, partial(steps, rank), theirs), log))

        ends: list[float] = []
        while len(ends) < _STEPS_BEFORE or workers[victim].poll():
            at, count = _next_step(workers[victim], log)
            ends = [*ends, at] if count == WORKERS else []
        step_s = spread(later - earlier for earlier, later in itertools.pairwise(ends)).median
        time.sleep(phase * step_s)
        signalled = time.monotonic()
        os.kill(cast(int, processes[victim].pid), number)

        def recovered(worker: Connection) -> float:
            while True:
                at, count = _next_step(worker, log)
                if at > signalled and count < WORKERS:
                    return at

        last = max(recovered(worker) for rank, worker in enumerate(workers) if rank != victim)
        return {"step_s": step_s, "recovery_s": last - signalled}


def show(rows: list[dict[str, Any]]) -> None:
    """Print the table."""
    lines = []
    for row in rows:
        step = spread(one["step_s"] for number in SIGNALS for one in row[number.name]).median
        lines.append([row["engine"], f"{row['limit_s']:g}", f"{step:.3f}"])
        for number in SIGNALS:
            seconds = [one["recovery_s"] for one in row[number.name]]
            lines[-1] += [f"{spread(seconds).median:.2f}", f"{max(seconds):.2f}"]
    header = ["engine", "time limit, s", "step, s", "SIGKILL, median", "longest", "SIGSTOP, median", "longest"]
    print(report.table(header, lines))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.recovery_time", __doc__)
    parser.add_argument("--engines", type=command_line.some_of(LIMITS_S), default=",".join(LIMITS_S))
    parser.add_argument("--pass-ms", type=command_line.above_zero, default=200.0, help="of a forward and backward pass")
    parser.add_argument("--rounds", type=command_line.COUNT, default=8)
    parser.add_argument("--shortest-limit", action="store_true", help="omit the longer time limits")
    quick = {"engines": "balanced_sync", "pass_ms": 20.0, "rounds": 1, "shortest_limit": True}
    given, machine = command_line.begin(parser, arguments, **quick)
    engines = given.engines.split(",")
    if "torchft" in engines:
        with command_line.mistakes(parser):
            require_torchft("--engines balanced_sync")
    _PROCESSES.set_forkserver_preload(
        ["gosgd.gossip.entry_points", "torch._dynamo", *{"torchft"}.intersection(engines)]
    )

    rows: dict[Setting, dict[str, Any]] = {}
    for engine in engines:
        for limit_s in LIMITS_S[engine][-1:] if given.shortest_limit else LIMITS_S[engine]:
            setting = Setting(engine, limit_s, given.pass_ms / 1e3)
            rows[setting] = setting._asdict() | {number.name: [] for number in SIGNALS}
    phases = random.Random(0)
    for turn in range(given.rounds):
        report.progress(f"round {turn + 1} of {given.rounds}")
        phase = phases.random()
        for (setting, row), number in itertools.product(rows.items(), SIGNALS):
            row[number.name].append(measure(setting, number, turn % WORKERS, phase))
    show([*rows.values()])
    report.finish(given, machine, [*rows.values()])


if __name__ == "__main__":
    report.run(main)
