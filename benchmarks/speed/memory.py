"""Memory that an exchange adds to a worker, relative to the weights, and its effect on the step time.

Every variant trains in processes of its own. Memory is the private memory of a worker and its part of /dev/shm. The
peak is that of its resident memory during the steps.
"""

import os
import time
from pathlib import Path
from typing import Any

import gosgd
from benchmarks.common import command_line, peak_memory, report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.training_loops import NETWORKS, SYNCHRONOUS, Loop, synchronous_loop
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool

VARIANTS: dict[str, dict[str, Any] | None] = {
    "no exchange": None,
    "gossip": {},
    "gossip, bfloat16": {"compress": "bfloat16"},
    "gossip, one block": {"blocks": 1, "slots": 1},
}


class Worker:
    """Process that trains with one variant."""

    def __init__(
        self,
        rank: int,
        workers: int,
        network: str,
        directory: ShmDirectory,
        variant: str,
        rho: float | str,
    ) -> None:
        built = NETWORKS[network]
        model = built.build()
        self._bytes = sum(parameter.nbytes for parameter in model.parameters())
        job = Job(rank, workers, rank, directory, supervised=True)
        options = VARIANTS.get(variant)
        self._gossip = None if options is None else gosgd.GoSGD(model, job=job, rho=rho, **options)
        if self._gossip is not None:
            self._gossip.snapshots.publish_regularly(False)  # as for a large model; this measures the messages
        if variant in SYNCHRONOUS:
            self._loop = synchronous_loop(variant, model, built.shape, job)
        else:
            self._loop = Loop(model, built.shape, rank, exchange=None if self._gossip is None else self._gossip.step)
        self._directory = directory.path
        self._workers = workers

    def run(self, steps: int) -> dict[str, Any]:
        """Train; return the seconds of every step and exchange, the memory relative to the weights, and the counts."""
        taken, exchanges = [], []
        peak_memory.reset()
        for _ in range(steps):
            began = time.perf_counter()
            exchanges.append(self._loop.step())
            taken.append(time.perf_counter() - began)
        status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
        private = int(status["RssAnon"].split()[0]) * 1024
        shared = sum(file.stat().st_blocks * 512 for file in self._directory.iterdir()) / self._workers
        figures: dict[str, Any] = {
            "steps_s": taken,
            "exchanges_s": exchanges,
            "memory": (private + shared) / self._bytes,
            "peak": peak_memory.peak() / self._bytes,
        }
        stats = {} if self._gossip is None else self._gossip.stats()
        figures["shared"] = shared / self._bytes
        figures["rho"] = None if self._gossip is None else self._gossip.rho
        return figures | {name: stats.get(name) for name in ("sent", "skipped")}


def measure(
    network: str, workers: int, rho: float | str, rounds: int, steps: int, variants: list[str]
) -> dict[str, Any]:
    """Run the variants in turns, and return the figures of every worker and round by variant."""
    found: dict[str, Any] = {variant: [] for variant in variants}
    for turn in range(rounds):
        for variant in variants:
            report.progress(f"{variant}: round {turn + 1} of {rounds}")
            with (
                job_directories(1, workers) as (directory,),
                WorkerPool(workers, Worker, workers, network, directory, variant, rho) as pool,
            ):
                pool.call("run", 2)  # gossip starts, and memory is touched for the first time
                found[variant] += pool.call("run", steps)
    return found


def show(found: dict[str, Any]) -> None:
    """Print the table."""
    usual = spread(one["memory"] for one in found["no exchange"]).median
    step = spread(second for one in found["no exchange"] for second in one["steps_s"]).median
    rows = []
    for variant, workers in found.items():
        added = spread(one["memory"] - usual for one in workers)
        times = spread(sum(one["steps_s"]) / len(one["steps_s"]) / step for one in workers)
        longest = max(max(one["exchanges_s"]) for one in workers)
        sent, skipped = (sum(one[count] or 0 for one in workers) for count in ("sent", "skipped"))
        shared = spread(one["shared"] for one in workers)
        rows.append([variant, added.text(2), shared.text(2), times.text(2), f"{longest:.3f}", f"{sent}", f"{skipped}"])
        rates = [one["rho"] for one in workers if one.get("rho") is not None]
        rows[-1].append(f"{spread(rates).median:.2g}" if rates else "")
    header = ["variant", "memory added", "of it /dev/shm", "step over none", "longest exchange, s", "sent", "skipped"]
    header.append("rho")
    print(report.table(header, rows))
    if "balanced_sync" in found:
        pairs = zip(found["balanced_sync"], found["fully_sync"], strict=True)
        more = spread(balanced["peak"] - plain["peak"] for balanced, plain in pairs)
        print(f"peak of balanced_sync above that of fully_sync, in copies of the weights: {more.text(2)}")


def _rate(text: str) -> float | str:
    return text if text == "auto" else command_line.above_zero(text)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.memory", __doc__)
    parser.add_argument("--model", choices=NETWORKS, default="124m")
    parser.add_argument("--workers", type=command_line.whole(2), default=2)
    parser.add_argument("--rho", type=_rate, default=0.1, help="a number, or auto")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--default-only", action="store_true", help="omit the variants with other options")
    only.add_argument("--synchronous-only", action="store_true", help="compare balanced_sync with fully_sync")
    parser.add_argument("--rounds", type=command_line.COUNT, default=3)
    parser.add_argument("--steps", type=command_line.COUNT, default=50)
    given, found = command_line.begin(parser, arguments, model="7m", rounds=1, steps=5)
    variants = ["no exchange", "gossip"] if given.default_only else list(VARIANTS)
    if given.synchronous_only:
        variants = ["no exchange", *SYNCHRONOUS]
    results = measure(given.model, given.workers, given.rho, given.rounds, given.steps, variants)
    print(f"\n{given.model}, M = {given.workers} on {len(os.sched_getaffinity(0))} CPUs, rho = {given.rho}")
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
