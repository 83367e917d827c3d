"""Accuracy of three gossip workers after one NaN gradient in one of them, and the cost of the checks for divergence.

The accuracy is that of the consensus on the held-out digits, with and without the fault. The cost is the processor time
in all checks, including what they add to writing a message, divided by that of the steps, on one worker without a peer.
"""

import itertools
import math
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.training_loops import NETWORKS, Loop
from benchmarks.speed.message_precision import Messages
from gosgd.configs import load
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.divergence import NORM_CHECK_INTERVAL, DivergenceMonitor
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.launch.worker_pool import WorkerPool
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig

WORKERS = 3
RHO = 0.1
ASSUMED_STEP_S = 1.0
_LEARNING_RATE = 0.01


class Worker:
    """Worker that trains a small network on the digits, once in each job directory."""

    def __init__(self, rank: int, directories: list[ShmDirectory]) -> None:
        self._rank = rank
        self._directories = directories
        self._data = datasets.build(load("digits", [], RunConfig).config.data, device=torch.device("cpu"))

    def train(self, run: int, seed: int, steps: int, faulty: bool) -> tuple[float | None, int]:
        """Return the accuracy if this worker ends with the consensus, and its number of recoveries."""
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
        optimizer = torch.optim.Adam(model.parameters(), _LEARNING_RATE)
        batches = self._data.batches(rank=self._rank, world_size=WORKERS, seed=seed)
        job = Job(self._rank, WORKERS, self._rank, self._directories[run], supervised=True)
        with gosgd.attach(model, optimizer, job=job, seed=seed, rho=RHO) as exchange:
            while (progress := exchange.progress(WORKERS * steps)) < 1:
                optimizer.param_groups[0]["lr"] = _LEARNING_RATE * (1 - progress)
                inputs, targets = next(batches)
                loss = functional.cross_entropy(model(inputs), targets)
                if faulty and self._rank == 1 and progress >= 0.5:
                    faulty = False
                    loss = loss * math.nan
                optimizer.zero_grad()
                torch.autograd.backward(loss)
                optimizer.step()
        batches.close()
        recoveries = int(exchange.stats()["recoveries"] or 0)
        if not exchange.holds_consensus:
            return None, recoveries
        right = torch.cat([model(inputs).argmax(1) == targets for inputs, targets in self._data.test_batches()])
        return 100 * float(right.float().mean()), recoveries


def accuracies(seeds: int, steps: int) -> list[dict[str, Any]]:
    """Train with every seed, without and with the fault."""
    runs = [(seed, faulty) for seed in range(seeds) for faulty in (False, True)]
    rows = []
    with job_directories(len(runs), WORKERS) as places, WorkerPool(WORKERS, Worker, places) as pool:
        for run, (seed, faulty) in enumerate(runs):
            results = pool.call("train", run, seed, steps, faulty)
            (accuracy,) = [accuracy for accuracy, _ in results if accuracy is not None]
            recoveries = sum(count for _, count in results)
            rows.append({"seed": seed, "faulty": faulty, "accuracy": accuracy, "recoveries": recoveries})
    return rows


def cost(name: str, batch: int | None, steps: int) -> dict[str, Any]:
    """Measure the checks between the training steps of a network, so that the caches are as in training.

    Args:
        batch: None for no training steps, but an assumed duration of `ASSUMED_STEP_S`.
    """
    network = NETWORKS[name]
    model = network.build()
    flat = FlatParameters(model)
    watch = DivergenceMonitor(flat, Shard())
    train: Callable[[], object] = (
        (lambda: None) if batch is None else Loop(model, network.shape, seed=0, batch=batch).step
    )
    messages = Messages(flat, "float32")
    copy = partial(torch.zeros_like(flat.vector).copy_, flat.vector)
    writes: dict[str, Callable[[], object]] = {"unchecked": copy, "checked": messages.write}
    for operation in (train, *writes.values()):
        operation()
    watch.after_step(1)
    step_s = []
    watch_s = []
    write_s: dict[str, list[float]] = {kind: [] for kind in writes}
    for step, kind in zip(range(2, steps + 2), itertools.cycle(writes)):
        step_s.append(_seconds(train))
        watch_s.append(_seconds(partial(watch.after_step, step)))
        write_s[kind].append(_seconds(writes[kind]))
    one_step_s = ASSUMED_STEP_S if batch is None else statistics.median(step_s)
    unchecked_s = statistics.median(write_s["unchecked"])

    def percent(rho: float) -> float:
        return (
            100 * (statistics.fmean(watch_s) + rho * (statistics.median(write_s["checked"]) - unchecked_s)) / one_step_s
        )

    return {
        "network": network.described,
        "batch": batch,
        "step_ms": 1e3 * one_step_s,
        "percent": {f"rho={rho}": percent(rho) for rho in (RHO, 1.0)},
    }


def _seconds(operation: Callable[[], object]) -> float:
    began = time.thread_time()
    operation()
    return time.thread_time() - began


def show(results: dict[str, Any]) -> None:
    """Print the tables."""
    rows = []
    for faulty, label in ((False, "undisturbed"), (True, "one NaN gradient")):
        runs = [row for row in results["runs"] if row["faulty"] == faulty]
        values = [row["accuracy"] for row in runs]
        recoveries = sum(row["recoveries"] for row in runs)
        span = f"{min(values):.2f} to {max(values):.2f}"
        rows.append([label, str(len(runs)), f"{statistics.fmean(values):.2f}", span, str(recoveries)])
    print(report.table(["", "runs", "mean accuracy, %", "range", "recoveries"], rows))
    rows = [
        [
            one["network"],
            str(one["batch"] or "-"),
            f"{one['step_ms']:.1f}",
            *(f"{part:.2f}" for part in one["percent"].values()),
        ]
        for one in results["costs"]
    ]
    print(
        report.table(["network", "batch", "step, ms", *(f"{case}, %" for case in results["costs"][0]["percent"])], rows)
    )


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.bad_gradient", __doc__)
    parser.add_argument("--seeds", type=command_line.COUNT, default=5)
    parser.add_argument("--steps", type=command_line.whole(20), default=600, help="steps of each worker")
    parser.add_argument("--networks", type=command_line.some_of(NETWORKS), default="200k,7m", help="for the cost")
    parser.add_argument(
        "--large", choices=NETWORKS, default="gpt2", help=f"network for the cost in a step of {ASSUMED_STEP_S:g} s"
    )
    parser.add_argument("--batch", type=command_line.COUNT, default=64, help="batch size for the cost")
    parser.add_argument(
        "--rounds", type=command_line.COUNT, default=10, help=f"of {NORM_CHECK_INTERVAL} steps, for the cost"
    )
    given, found = command_line.begin(
        parser, arguments, seeds=1, steps=100, networks="200k", large="200k", batch=8, rounds=1
    )
    torch.set_num_threads(1)
    cases = [*((name, given.batch) for name in given.networks.split(",")), (given.large, None)]
    results = {
        "runs": accuracies(given.seeds, given.steps),
        "costs": [cost(name, batch, given.rounds * NORM_CHECK_INTERVAL) for name, batch in cases],
    }
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
