"""Throughput of a worker beside one that is five times slower, with gossip and with fully synchronous training.

Each worker has a core. After each step the slow worker sleeps four times as long as the step took. Since a sleeping
worker leaves resources to the other one, a loop without exchange is slowed in the same way as a baseline.
"""

import copy
import os
import time
from typing import Any, NamedTuple

import torch

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.report import Spread, spread
from benchmarks.common.shared_memory import SharedCounters, job_directories
from benchmarks.common.training_loops import BATCH_SIZE, NETWORKS, Loop
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool

METHODS = ["none", "gossip", "fully_sync"]
RHO = 0.1
SLEEP = 4.0  # times the step: five times slower
_WARM_UP = 5


class Pace(NamedTuple):
    """Speed of one worker in one round."""

    steps_per_second: float
    steps: int


class Worker:
    """Process on its own core with one loop per method.

    Args:
        directories: job directories of fully_sync and of gossip.
    """

    def __init__(self, rank: int, directories: list[ShmDirectory], cpu: int | None) -> None:
        if cpu is not None:
            os.sched_setaffinity(0, {cpu})
        synchronous, gossiping = (Job(rank, 2, rank, place, supervised=True) for place in directories)
        synchronous.process_group(torch.device("cpu"))
        self._rank = rank
        self._rounds_done = SharedCounters(directories[0].path / "counters", 2)
        self._round = 0
        network = NETWORKS["200k"]
        models = {method: copy.deepcopy(network.build()) for method in METHODS}
        together = gosgd.FullySync(models["fully_sync"], job=synchronous)
        apart = gosgd.GoSGD(models["gossip"], job=gossiping, seed=0, rho=RHO)
        self._loops = {
            "none": Loop(models["none"], network.shape, rank),
            "gossip": Loop(models["gossip"], network.shape, rank, exchange=apart.step),
            "fully_sync": Loop(
                models["fully_sync"],
                network.shape,
                rank,
                module=together.wrap(models["fully_sync"]),
                exchange=together.step,
            ),
        }

    def run(self, method: str, steps: int, slow: bool) -> Pace:
        """Train until worker 0 has made `steps` steps; `slow` slows worker 1."""
        loop, self._round = self._loops[method], self._round + 1
        slow = slow and self._rank == 1
        for _ in range(_WARM_UP):
            loop.step()
        # With a collective method both make the same number of steps; otherwise worker 0 ends the round.
        follows = self._rank == 1 and method != "fully_sync"
        began, made = time.perf_counter(), 0
        while made < 1 or (self._rounds_done[0] < self._round if follows else made < steps):
            self._step(loop, slow)
            made += 1
        pace = Pace(made / (time.perf_counter() - began), made)
        if self._rank == 0:
            self._rounds_done.increment(0)
        return pace

    def _step(self, loop: Loop, slow: bool) -> None:
        began = time.perf_counter()
        loop.step()
        if slow:
            time.sleep(SLEEP * (time.perf_counter() - began))


def measure(rounds: int, steps: int) -> dict[str, Any]:
    """Steps per second of both workers, [rounds][worker], by method and condition."""
    cpus = sorted(os.sched_getaffinity(0))
    pinned = cpus[:2] if len(cpus) > 1 else [None, None]
    found: dict[str, Any] = {"pinned_to": pinned, "paces": {m: {"undisturbed": [], "slowed": []} for m in METHODS}}
    with job_directories(2, 2) as places, WorkerPool(2, _worker, places, pinned) as pool:
        for turn in range(rounds):
            report.progress(f"round {turn + 1} of {rounds}")
            for method in METHODS:
                count = max(1, steps // 5) if method == "fully_sync" else steps
                conditions = ["undisturbed", "slowed"]
                for condition in conditions if turn % 2 else reversed(conditions):
                    made: list[Pace] = pool.call("run", method, count, condition == "slowed")
                    found["paces"][method][condition].append([pace.steps_per_second for pace in made])
    return found


def _worker(rank: int, directories: list[ShmDirectory], cpus: list[int | None]) -> Worker:
    return Worker(rank, directories, cpus[rank])


def show(found: dict[str, Any]) -> None:
    """Print the table."""
    rows, kept = [], {}
    for method in METHODS:
        undisturbed, slowed = (found["paces"][method][condition] for condition in ("undisturbed", "slowed"))
        kept[method] = _kept(undisturbed, slowed, 0)
        rows.append(
            [
                f"gossip rho={RHO}" if method == "gossip" else method,
                _samples(undisturbed, 0),
                _samples(slowed, 0),
                kept[method].text(3),
                _kept(undisturbed, slowed, 1).text(3),
            ]
        )
    where = f"CPUs {found['pinned_to']}" if found["pinned_to"][0] is not None else "one CPU: nothing could be pinned"
    print(f"\n200k: {NETWORKS['200k'].described}, batch {BATCH_SIZE}, M = 2, one worker a core ({where})")
    header = ["method", "worker 0, samples/s", "worker 1 slowed five times", "worker 0 keeps", "worker 1 keeps"]
    print(report.table(header, rows))
    print()


def _kept(undisturbed: list[list[float]], slowed: list[list[float]], rank: int) -> Spread:
    return spread(late[rank] / early[rank] for early, late in zip(undisturbed, slowed, strict=True))


def _samples(paces: list[list[float]], rank: int) -> str:
    return spread(pace[rank] for pace in paces).text(0, BATCH_SIZE)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.slow_worker", __doc__)
    parser.add_argument("--rounds", type=command_line.COUNT, default=20)
    parser.add_argument(
        "--steps", type=command_line.COUNT, default=200, help="steps of worker 0 a round, a fifth for fully_sync"
    )
    given, found = command_line.begin(parser, arguments, rounds=2, steps=20)
    results = measure(given.rounds, given.steps)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
