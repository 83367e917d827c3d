"""Cost of an exchange per training step: the methods of gosgd, no exchange, DDP and PeriodicModelAverager.

M processes hold one training loop per variant and run the same variant at the same time. The baseline of an exchange,
one copy of the weights and one lerp from the memory of another process, is measured in between.
"""

import copy
import os
import statistics
import time
from typing import Any, NamedTuple

import torch
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.report import Spread, spread
from benchmarks.common.shared_memory import SharedCounters, job_directories
from benchmarks.common.training_loops import NETWORKS, SYNCHRONOUS, Loop, Timing, synchronous_loop, timed
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, map_file
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.worker_pool import WorkerPool

PERIOD = 10
RATES = {"gossip 0.01": 0.01, "gossip 0.1": 0.1, "gossip 0.4": 0.4, "gossip 1": 1.0}
COLLECTIVE = ["ddp", "averager", "persyn", *SYNCHRONOUS]
VARIANTS = ["none", *COLLECTIVE, *RATES, "copy + lerp"]
IDLE_WORKERS = 8
HEADER = [
    "variant",
    "step ms",
    "over none",
    "copy + lerp at rho",
    "exchange, us per step",
    "merged per step",
]
_NAMES = {
    "ddp": "DDP",
    "averager": f"PeriodicModelAverager {PERIOD}",
    "persyn": f"persyn tau={PERIOD}",
    "copy + lerp": "copy + lerp every step",
} | {name: name.replace("gossip ", "gossip rho=") for name in RATES}


class Round(NamedTuple):
    """Result of one worker for one variant in one round.

    Attributes:
        merged: messages merged per step with gossip.
    """

    timing: Timing
    merged: float


class Worker:
    """Process with one loop per variant.

    Args:
        directories: job directories of the collective methods and the baseline, of persyn, of gossip, and of
            the methods in `SYNCHRONOUS`.
        variants: those that will run.
    """

    def __init__(
        self, rank: int, workers: int, network: str, directories: list[ShmDirectory], variants: list[str]
    ) -> None:
        meeting = directories[0]
        jobs = [Job(rank, workers, rank, directory, supervised=True) for directory in directories]
        jobs[0].process_group(torch.device("cpu"))
        self._rank = rank
        self._workers = workers
        self._meeting = meeting
        self._counters = SharedCounters(meeting.path / "counters", workers)
        self._network = NETWORKS[network]
        model = self._network.build()
        none, gossiped, floor = (copy.deepcopy(model) for _ in range(3))
        self._gossip = gosgd.GoSGD(gossiped, job=jobs[2], seed=0, rho=0.0)
        self._loops = {
            "none": self._loop(none),
            "gossip": self._loop(gossiped, exchange=self._gossip.step),
            "copy + lerp": self._loop(floor, exchange=self._copy_and_merge),
        }
        self._vector = FlatParameters(floor).vector
        for method, job in zip(SYNCHRONOUS, jobs[3:], strict=True):
            if method in variants:
                self._loops[method] = synchronous_loop(method, copy.deepcopy(model), self._network.shape, job)
        if "ddp" not in variants:
            return
        ddp, averaged, synchronous = (copy.deepcopy(model) for _ in range(3))
        averager = PeriodicModelAverager(period=PERIOD, warmup_steps=0)
        self._loops |= {
            "ddp": self._loop(ddp, module=DistributedDataParallel(ddp, gradient_as_bucket_view=True)),
            "averager": self._loop(averaged, exchange=lambda: averager.average_parameters(averaged.parameters())),
            "persyn": self._loop(synchronous, exchange=gosgd.PerSyn(synchronous, job=jobs[1], tau=PERIOD).step),
        }

    def _loop(self, model: torch.nn.Module, **options: Any) -> Loop:
        return Loop(model, self._network.shape, self._rank, **options)

    def _slot(self, rank: int, create: bool = False) -> torch.Tensor:
        size = self._vector.numel() * self._vector.element_size()
        mapped: Any = map_file(self._meeting.path / f"floor-{rank}", size, create)
        return torch.frombuffer(mapped, dtype=self._vector.dtype)

    def _copy_and_merge(self) -> None:
        self._mine.copy_(self._vector)
        self._vector.lerp_(self._theirs, 0.5)

    def create_slot(self) -> int:
        """Create the memory that another worker reads; return the number of parameters."""
        self._mine = self._slot(self._rank, create=True)
        self._mine.copy_(self._vector)
        return sum(parameter.numel() for parameter in self._network.build().parameters())

    def map_neighbour(self) -> None:
        """Map the memory of the next worker."""
        self._theirs = self._slot((self._rank + 1) % self._workers)

    def run(self, variant: str, warm_up: int, steps: int) -> Round:
        """Run one round of a variant, at the same time as the other workers."""
        loop = self._loops["gossip" if variant in RATES else variant]
        if variant in RATES:
            self._gossip.rho = RATES[variant]
        before, began = self._gossip.queue.counters.received, self._gossip.steps
        timing = timed(loop.step, warm_up, steps, self._counters, self._rank, variant in COLLECTIVE)
        merged = self._gossip.queue.counters.received - before
        return Round(timing, merged / max(1, self._gossip.steps - began))

    def floor(self, repeats: int) -> float:
        """Mean duration of one copy and one lerp, at the same time as the other workers."""

        def step() -> float:
            self._copy_and_merge()
            return 0.0

        return timed(step, 3, repeats, self._counters, self._rank, collective=False).step


class Idle:
    """Gossip worker that never sends."""

    def __init__(self, rank: int, workers: int, directory: ShmDirectory) -> None:
        self._rank = rank
        model = NETWORKS["200k"].build()
        self._exchange = gosgd.GoSGD(model, job=Job(rank, workers, rank, directory, supervised=True), rho=0.0)

    def start(self) -> None:
        """Wait for the other workers."""
        self._exchange.start()

    def measure(self, calls: int) -> list[float]:
        """Duration of each of `calls` steps of worker 0 without messages."""
        clock, step, taken = time.perf_counter, self._exchange.step, []
        for _ in range(calls if self._rank == 0 else 0):
            began = clock()
            step()
            taken.append(clock() - began)
        return taken


def measure(network: str, workers: int, rounds: int, steps: int, variants: list[str]) -> dict[str, Any]:
    """Measure variants in turns with `workers` processes; lists are [rounds][workers]."""
    steps = max(PERIOD, steps - steps % PERIOD)  # whole periods, so that both periodic methods average equally often
    found: dict[str, Any] = {"model": network, "workers": workers, "steps": steps, "floor_s": []}
    found["variants"] = {variant: {"step_s": [], "exchange_s": [], "merged": []} for variant in variants}
    with (
        job_directories(3 + len(SYNCHRONOUS), workers) as places,
        WorkerPool(workers, Worker, workers, network, places, variants) as pool,
    ):
        found["parameters"] = pool.call("create_slot")[0]
        pool.call("map_neighbour")
        for turn in range(rounds):
            report.progress(f"{network}, {workers} workers: round {turn + 1} of {rounds}")
            for variant in variants[:: -1 if turn % 2 else 1]:  # no variant always follows the same one
                made: list[Round] = pool.call("run", variant, PERIOD, steps)
                lists = found["variants"][variant]
                lists["step_s"].append([one.timing.step for one in made])
                lists["exchange_s"].append([one.timing.exchange for one in made])
                lists["merged"].append([one.merged for one in made])
            found["floor_s"].append(pool.call("floor", steps))
    return found


def idle(workers: int, calls: int) -> dict[str, float]:
    """Duration of an idle `step()` in seconds while the other workers sleep."""
    with job_directories(1, workers) as (place,), WorkerPool(workers, Idle, workers, place) as pool:
        pool.call("start")
        taken = sorted(pool.call("measure", calls)[0])
    return {
        "workers": workers,
        "calls": calls,
        "median_s": statistics.median(taken),
        "mean_s": statistics.fmean(taken),
        "p99_s": taken[int(0.99 * len(taken))],
    }


def flattened(nested: list[list[float]]) -> list[float]:
    """Values of all rounds and workers in one list."""
    return [value for row in nested for value in row]


def ratios(found: dict[str, Any], variant: str, over: str = "none") -> Spread:
    """Step times relative to another variant, for the same worker and round."""
    times, others = (flattened(found["variants"][name]["step_s"]) for name in (variant, over))
    return spread(mine / theirs for mine, theirs in zip(times, others, strict=True))


def show(found: dict[str, Any]) -> None:
    """Print the table of a model."""
    workers, cpus = found["workers"], len(os.sched_getaffinity(0))
    floor, always = spread(flattened(found["floor_s"])), ratios(found, "copy + lerp")
    rows = []
    for variant in found["variants"]:
        lists, ratio = found["variants"][variant], ratios(found, variant)
        own = spread(flattened(lists["exchange_s"]))
        least = merged = ""
        if variant in RATES:
            least = f"{1 + RATES[variant] * (always.median - 1):.3f}"
            merged = f"{statistics.fmean(flattened(lists['merged'])):.3f}"
        rows.append(
            [
                _NAMES.get(variant, variant),
                spread(flattened(lists["step_s"])).text(2, 1e3),
                ratio.text(3),
                least,
                "" if variant in ("none", "ddp") else own.text(0, 1e6),
                merged,
            ]
        )
    shared = f"; {workers} workers share {cpus} CPUs" if workers > cpus else ""
    print(
        f"\n{found['model']}: {NETWORKS[found['model']].described}, {found['parameters']:,} parameters, batch 16,"
        f" M = {workers}{shared}"
    )
    print(f"floor, one copy + one lerp by all workers at once: {floor.text(1, 1e6)} us")
    print(report.table(HEADER, rows))
    if "persyn" in found["variants"]:
        ratio = ratios(found, "persyn", "averager")
        print(f"step of persyn over PeriodicModelAverager, both every {PERIOD} steps: {ratio.text(3)}")
    if "balanced_sync" in found["variants"]:
        print(f"step of balanced_sync over fully_sync: {ratios(found, 'balanced_sync', 'fully_sync').text(3)}")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.exchange", __doc__)
    parser.add_argument(
        "--models", type=command_line.some_of(NETWORKS), default="200k,7m,25m", help=f"of {', '.join(NETWORKS)}"
    )
    parser.add_argument("--workers", type=command_line.wholes(2), default="2,4", help="numbers of worker processes")
    parser.add_argument("--rounds", type=command_line.COUNT, default=10)
    parser.add_argument(
        "--steps", type=command_line.COUNT, default=100, help=f"timed steps per round, in multiples of {PERIOD}"
    )
    parser.add_argument(
        "--idle-workers",
        type=command_line.whole(0),
        default=IDLE_WORKERS,
        help="number of workers for the idle step; 0 omits it",
    )
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--gossip-only", action="store_true", help="omit the other methods, which need more memory")
    only.add_argument("--synchronous-only", action="store_true", help="compare balanced_sync with fully_sync")
    parser.add_argument("--idle-calls", type=command_line.whole(2), default=20_000)
    given, found = command_line.begin(
        parser, arguments, models="200k", workers="2", rounds=2, steps=10, idle_calls=2000
    )
    results: dict[str, Any] = {"exchange": []}
    variants = [variant for variant in VARIANTS if not (given.gossip_only and variant in COLLECTIVE)]
    if given.synchronous_only:
        variants = ["none", *SYNCHRONOUS, "copy + lerp"]
    for workers in map(int, given.workers.split(",")):
        for network in given.models.split(","):
            results["exchange"].append(measure(network, workers, given.rounds, given.steps, variants))
            show(results["exchange"][-1])
    if given.idle_workers:
        results["idle"] = idle(given.idle_workers, given.idle_calls)
        idle_us = results["idle"]["median_s"] * 1e6
        print(f"\nidle step() with {given.idle_workers} workers, median: {idle_us:.1f} us")
    print()
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
