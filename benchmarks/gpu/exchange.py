"""Step time of workers that share a GPU, with gossip, without exchange and with DDP.

Each process holds one loop per variant, and all processes run the same variant at a time. Times include the work of the
device.
"""

import copy
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

import gosgd
from benchmarks.common import report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import SharedCounters, job_directories
from benchmarks.common.training_loops import NETWORKS, Loop
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool

RATES = {"gossip 0.01": 0.01, "gossip 0.1": 0.1, "gossip 0.4": 0.4, "gossip 1": 1.0}
OTHER_OPTIONS: dict[str, dict[str, Any]] = {
    "int8": {"rho": 1.0, "compress": "int8"},
    "auto": {"rho": "auto"},
    "auto-int8": {"rho": "auto", "compress": "int8"},
}
"""Variants that are measured on request, each with a model and an exchange of its own."""
_WARM_UP = 10


class Round(NamedTuple):
    """Result of one worker for one variant in one round: seconds per step, merged messages per step."""

    step_s: float
    merged: float


class Worker:
    """Process with one loop per variant.

    Args:
        directories: job directories of the process group, of gossip, and of each of `others`.
        others: keys of `OTHER_OPTIONS`.
    """

    def __init__(
        self,
        rank: int,
        workers: int,
        network: str,
        kind: str,
        batch: int,
        directories: list[ShmDirectory],
        others: list[str],
    ) -> None:
        self._device = torch.device(kind, 0) if kind != "cpu" else torch.device("cpu")
        jobs = [Job(rank, workers, rank, directory, supervised=True) for directory in directories]
        self._rank = rank
        self._counters = SharedCounters(directories[0].path / "counters", workers)
        chosen = NETWORKS[network]
        model = chosen.build().to(self._device)
        none, parallel = (copy.deepcopy(model) for _ in range(2))
        self._loops = {"none": Loop(none, chosen.shape, rank, batch=batch)}
        self._exchanges: dict[str, gosgd.GoSGD] = {}
        options = {"gossip": {"rho": 0.0}} | {name: OTHER_OPTIONS[name] for name in others}
        for name, job in zip(options, jobs[1:], strict=True):
            gossiped = copy.deepcopy(model)
            exchange = gosgd.GoSGD(gossiped, job=job, seed=0, **options[name])
            self._loops[name] = Loop(gossiped, chosen.shape, rank, batch=batch, exchange=exchange.step)
            exchange.overlap(self._loops[name].optimizer)
            self._exchanges[name] = exchange
        self._gossip = self._exchanges["gossip"]
        self.missing = ""
        try:
            jobs[0].process_group(self._device)
            module = DistributedDataParallel(parallel, gradient_as_bucket_view=True)
            self._loops["ddp"] = Loop(parallel, chosen.shape, rank, batch=batch, module=module)
        except RuntimeError as error:  # a build without gloo for this device
            self.missing = f"DDP: {str(error).partition(chr(10))[0]}"

    def about(self) -> tuple[int, bool, str]:
        """Start gossip; return the vector length, whether slots are in device memory, and unavailable variants."""
        for exchange in self._exchanges.values():
            exchange.start()
        return self._gossip.flat.dimension, "GPU" in self._gossip.memory_in_use, self.missing

    def run(self, variant: str, steps: int) -> Round:
        """Run one round of a variant, at the same time as the other workers."""
        loop = self._loops[variant.partition(" ")[0]]
        counters = self._exchanges.get(variant, self._gossip).queue.counters
        if variant in RATES:
            self._gossip.rho = RATES[variant]
        for _ in range(_WARM_UP):
            loop.step()
        self._wait()
        before, began = counters.received, time.perf_counter()
        for _ in range(steps):
            loop.step()
        self._wait()
        seconds = (time.perf_counter() - began) / steps
        merged = (counters.received - before) / steps
        turn = self._counters.increment(self._rank)
        while variant != "ddp" and not self._counters.reached(turn):
            loop.step()  # keeps the device busy until all workers have been timed
            self._wait()
        return Round(seconds, merged)

    def _wait(self) -> None:
        if self._device.type != "cpu":
            torch.accelerator.synchronize(self._device)

    def host(self, steps: int) -> float:
        """Processor time of an `exchange.step()` that always sends, without the work of the device."""
        self._gossip.rho = 1.0
        spent, loop = 0.0, self._loops["gossip"]
        step: Callable[[], None] = self._gossip.step
        for _ in range(steps):
            self._wait()
            began = time.perf_counter()
            step()
            spent += time.perf_counter() - began
            loop.optimizer.step()
        return spent / steps


def measure(
    device: torch.device, network: str, workers: int, batch: int, rounds: int, steps: int, others: Sequence[str] = ()
) -> dict[str, Any]:
    """Measure all variants in turns; lists are [rounds][workers]."""
    found: dict[str, Any] = {"model": network, "workers": workers, "batch": batch, "steps": steps}
    with (
        job_directories(2 + len(others), workers) as places,
        WorkerPool(workers, Worker, workers, network, device.type, batch, places, [*others]) as pool,
    ):
        said = pool.call("about")
        found["dimension"], found["device_slots"], found["missing"] = said[0]
        variants = ["none", *([] if found["missing"] else ["ddp"]), *RATES, *others]
        found["variants"] = {variant: {"step_s": [], "merged": []} for variant in variants}
        for turn in range(rounds):
            report.progress(f"{network}, {workers} workers: round {turn + 1} of {rounds}")
            for variant in variants:
                made: list[Round] = pool.call("run", variant, steps)
                found["variants"][variant]["step_s"].append([one.step_s for one in made])
                found["variants"][variant]["merged"].append([one.merged for one in made])
        found["host_s"] = pool.call("host", steps)
    return found


def show(found: dict[str, Any]) -> None:
    """Print the table of a model."""
    flat = {v: [s for row in lists["step_s"] for s in row] for v, lists in found["variants"].items()}
    rows = []
    for variant, times in flat.items():
        ratio = spread(mine / none for mine, none in zip(times, flat["none"], strict=True))
        merged = statistics.fmean(value for row in found["variants"][variant]["merged"] for value in row)
        gossips = variant in RATES or variant in OTHER_OPTIONS
        rows.append([variant, spread(times).text(3, 1e3), ratio.text(3), f"{merged:.3f}" if gossips else ""])
    slots = "device memory" if found["device_slots"] else "the host's memory"
    print(
        f"\n{found['model']}: {found['dimension']:,} elements, batch {found['batch']}, {found['workers']} workers on"
        f" one device, slots in {slots}; host's part of a step that pushes:"
        f" {spread(found['host_s']).text(0, 1e6)} us"
    )
    print(report.table(["variant", "step ms", "over none", "merged per step"], rows))
    if found["missing"]:
        print(f"left out: {found['missing']}")
