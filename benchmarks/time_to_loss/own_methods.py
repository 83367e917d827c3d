"""The methods of gosgd on busy GPUs. A worker runs the same code in simulated and in real time."""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import time
from collections.abc import Iterator

import gosgd
from benchmarks.common.simulated_clock import simulated_job
from benchmarks.common.simulated_gpu import BUSES, SimulatedGpu
from benchmarks.common.simulated_link import SimulatedLinks
from benchmarks.time_to_loss.language_model import Replica, count_parameters, link_bytes_per_s
from benchmarks.time_to_loss.stopwatch import Stopwatch
from benchmarks.time_to_loss.trial import EVENT_STEPS, RESTART_STEPS, Outcome, Trial
from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.runtime.job import Job

JITTER = 0.03
_HOST_PART = 0.2
"""Part of a step that the host needs to launch its kernels."""
WEIGHT_BYTES_PER_STEP_SECOND = 4 * 124e6
"""Copies take the same part of a step as those of GPT-2 124M with steps of one second."""
_FAST_LINK = 1000
"""Factor on the bandwidth while the final model is collected."""
_FIGURES = ("rho_between_hosts", "rho", "period", "bits")


class _KilledError(Exception):
    """The simulated end of a worker's process."""


def train(trial: Trial, job: Job, stopwatch: Stopwatch, restarts: int = 0, dies_at: float = math.inf) -> Outcome | None:
    """Train as one worker. Only the worker that ends with the consensus model returns an outcome.

    Args:
        dies_at: time in steps at which a simulated worker is killed.
    """
    replica = Replica(trial, job.rank, restarts)
    weight_bytes = sum(parameter.nbytes for parameter in replica.model.parameters())
    bus = BUSES["host" if trial.conditions.link else "pcie"]
    gpu = SimulatedGpu(bus, magnification=WEIGHT_BYTES_PER_STEP_SECOND * trial.step_s / weight_bytes)
    with gpu.in_use():
        exchange = gosgd.attach(
            replica.model, replica.optimizer, method=trial.engine, job=job, seed=trial.seed, **trial.options
        )
    jitter = random.Random(repr((trial.seed, job.rank, restarts)))
    with contextlib.suppress(JobOverError), exchange:  # the others may finish while this worker is restarted
        exchange.start()
        stopwatch.start(job.rank)
        while (progress := exchange.progress(trial.workers * trial.steps)) < 1:
            now = stopwatch.elapsed() / trial.step_s
            if now >= dies_at:
                raise _KilledError
            gpu.launch(
                trial.step_s * trial.conditions.step_time(job.rank, now) * jitter.uniform(1 - JITTER, 1 + JITTER)
            )
            launched_at = time.monotonic() + _HOST_PART * trial.step_s
            replica.backward()
            time.sleep(max(0.0, launched_at - time.monotonic()))
            replica.update(round(progress * trial.steps))
        gpu.synchronize()
        stopwatch.stop(job.rank)
        stats = exchange.stats()
    if not exchange.holds_consensus:
        return None
    figures = {name: value for name in _FIGURES if (value := stats.get(name)) is not None}
    return Outcome(replica.held_out_loss(), stopwatch.seconds, figures)


def _deaths(trial: Trial, rank: int) -> Iterator[float]:
    if not trial.conditions.kills:
        return iter([math.inf])
    return itertools.count(EVENT_STEPS * (rank + 1), EVENT_STEPS * trial.workers)


def _train_with_restarts(trial: Trial, job: Job, stopwatch: Stopwatch) -> Outcome | None:
    for restarts, dies_at in enumerate(_deaths(trial, job.rank)):
        try:
            return train(trial, job, stopwatch, restarts, dies_at)
        except _KilledError:
            time.sleep(RESTART_STEPS * trial.step_s)
        if stopwatch.stopped:
            break
    return None


def _simulate(trial: Trial, stopwatch: Stopwatch) -> Outcome:
    (outcome,) = filter(None, simulated_job(trial.workers, lambda job: _train_with_restarts(trial, job, stopwatch)))
    return outcome


def simulate(trial: Trial) -> Outcome:
    """Run a trial in simulated time."""
    if trial.conditions.link is None:
        return _simulate(trial, Stopwatch(trial.workers))
    bandwidth = link_bytes_per_s(trial)
    links = SimulatedLinks(trial.workers, bandwidth)
    sent_bytes = [0] * trial.workers

    def slow_down(rank: int, on: bool) -> None:
        links.set_bandwidth(rank, bandwidth if on else _FAST_LINK * bandwidth)
        sent_bytes[rank] = links.sent_bytes[rank]

    with links.in_use():
        outcome = _simulate(trial, Stopwatch(trial.workers, slow_down))
    copies = sum(sent_bytes) / (4 * count_parameters(trial.task) * trial.workers * trial.steps)
    return Outcome(outcome.loss, outcome.seconds, outcome.figures | {"copies_per_step": copies})
