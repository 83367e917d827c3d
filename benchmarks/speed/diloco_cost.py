"""Processor time and memory that `async_diloco` adds to a worker.

The workers are processes that make their steps in turn. A step only changes all weights, and takes no part in the time.
The time is that of `exchange.step()`: it compresses, adds, copies through shared memory and checks the weights.
A job compiles the addition after 2^33 added values; here it is compiled never or at once.
"""

from __future__ import annotations

import sys
import time
from typing import Any

import torch

import gosgd
from benchmarks.common import command_line, peak_memory, report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.training_loops import NETWORKS
from gosgd.gossip.diloco import base_weights
from gosgd.gossip.job import Job
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.launch.tools.worker_pool import WorkerPool

_NOISE = 1 << 20


class Worker:
    """Process with a model and its exchange."""

    def __init__(
        self, rank: int, workers: int, network: str, directory: JobDirectory, options: dict[str, Any], compiled: bool
    ) -> None:
        base_weights.PAYS_OFF = 0 if compiled else sys.maxsize  # type: ignore[attr-defined]
        self._model = NETWORKS[network].build()
        self._noise = 1e-4 * torch.randn(_NOISE, generator=torch.Generator().manual_seed(rank))
        self._before = peak_memory.reset()
        job = Job(rank, workers, rank, directory, supervised=True)
        self._exchange = gosgd.AsyncDiLoCo(self._model, job=job, **options)
        self._exchange.publish_regularly(False)  # as on several hosts
        self._exchange.start()
        peak_memory.reset()  # the start maps the initial weights of the first worker, as with every method

    def step(self, rank: int) -> tuple[float, float] | None:
        """If it is this worker's turn, return the processor seconds of a pass over all weights, and of the exchange."""
        if rank != self._exchange.job.rank:
            return None
        began = time.process_time()
        for piece in torch.split(self._exchange.flat.vector, _NOISE):
            piece.add_(self._noise[: len(piece)])
        updated = time.process_time()
        self._exchange.step()
        return updated - began, time.process_time() - updated

    def copies(self) -> float:
        """Return the most resident memory that the exchange has added, in copies of the weights."""
        return (peak_memory.peak() - self._before) / self._exchange.flat.vector.nbytes


def measure(network: str, workers: int, options: dict[str, Any], compiled: bool, periods: int) -> dict[str, Any]:
    """Return the mean times of a step, by worker and period, and the memory of each worker."""
    period = options["period"]
    with (
        job_directories(1, workers) as (directory,),
        WorkerPool(workers, Worker, workers, network, directory, options, compiled) as pool,
    ):
        # In the first period memory is touched for the first time, and the addition is compiled.
        turns = [*range(workers)] * (1 + periods) * period
        times = torch.tensor([pool.call("step", rank)[rank] for rank in turns])[period * workers :]
        update_s, exchange_s = times.view(periods, period, workers, 2).mean(1).view(-1, 2).T.tolist()
        return {
            "workers": workers,
            **options,
            "compiled": compiled,
            "update_s": update_s,
            "exchange_s": exchange_s,
            "copies": pool.call("copies"),
        }


def show(results: list[dict[str, Any]]) -> None:
    """Print the table."""
    rows = [
        [
            *(str(found[key]) for key in ("workers", "period", "bits", "outer_momentum", "compiled")),
            spread(1e3 * seconds for seconds in found["exchange_s"]).text(1),
            spread(1e3 * seconds for seconds in found["update_s"]).text(1),
            f"{max(found['copies']):.2f}",
        ]
        for found in results
    ]
    header = ["workers", "period", "bits", "outer momentum", "compiled", "ms per step", "ms of w += u"]
    print(report.table([*header, "copies"], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.diloco_cost", __doc__)
    parser.add_argument("--model", choices=NETWORKS, default="gpt2")
    parser.add_argument("--workers", type=command_line.wholes(2), default="2,4")
    parser.add_argument("--period", type=command_line.COUNT, default=gosgd.AsyncDiLoCo.Options().first_period)
    parser.add_argument("--outer-momentum", type=command_line.at_least_zero, default=None)
    parser.add_argument("--periods", type=command_line.COUNT, default=3)
    given, found = command_line.begin(parser, arguments, model="200k", workers="2", periods=1)
    chosen = {} if given.outer_momentum is None else {"outer_momentum": given.outer_momentum}
    with command_line.mistakes(parser):
        options = gosgd.AsyncDiLoCo.Options.of(period=given.period, **chosen).model_dump(exclude={"method"})
    counts = map(int, given.workers.split(","))
    results = [
        measure(given.model, workers, options, compiled, given.periods)
        for workers in counts
        for compiled in (False, True)
    ]
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
