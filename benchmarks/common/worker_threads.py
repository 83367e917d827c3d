"""Runs custom training loops in simulated time, by making the same calls to the clock as `gosgd train`."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.asynchronous_clock import AsynchronousClock
from gosgd.gossip.simulation.options import SimulateConfig


def run_workers[Result](
    workers: int, train: Callable[[Job], Result], joining: int = 0, **simulate: Any
) -> list[Result]:
    """Call `train` in one thread per rank, and return its results.

    Args:
        joining: number of additional ranks, which join the running job.
        simulate: the keys of a `simulate` section. By default, a step takes one second.
    """
    options = SimulateConfig.of(**{"step_time": 1.0} | simulate)
    ranks = workers + joining
    directory = ShmDirectory.create(ranks, workers)

    def run(rank: int) -> Result:
        job = Job(rank, workers, rank, directory, supervised=True)
        clock = AsynchronousClock(options, replace(job, workers=ranks), seed=0)
        try:
            return train(replace(job, clock=clock))
        finally:
            clock.close()

    try:
        with ThreadPoolExecutor(ranks) as threads:
            return list(threads.map(run, range(ranks)))
    finally:
        directory.remove()


def start(exchange: Exchange, steps: int = 0) -> None:
    """Start one of the job's initial workers, and its clock."""
    exchange.start(steps)
    start_clock(exchange)


def start_clock(exchange: Exchange) -> None:
    """Wait for this worker's first turn. Simulated time begins when all ranks, even joining ones, have called this."""
    clock = exchange.job.clock
    assert isinstance(clock, AsynchronousClock)
    clock.set_model(exchange.flat.parameters, exchange.flat.vector.nbytes, averages_gradients=False)
    clock.start(exchange.me, exchange.view, [0.0])


def pass_time(exchange: Exchange, steps: int = 1) -> None:
    """Let the other workers run for as long as this one would need to compute `steps` gradients."""
    for _ in range(steps):
        exchange.job.clock.begin_step(exchange.steps)
        exchange.job.clock.wait_for_turn()
