"""Gossip with a gradient that is always -1 and a learning rate of 1. With DDP, every step adds 1 to each weight."""

import os
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch._C._distributed_c10d import TCPStore

import gosgd
from benchmarks.common import network_namespaces
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.worker_threads import pass_time, run_workers, start_clock
from benchmarks.progress.timings import CPU, GPU_TIMINGS, CudaGpu
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool

_JITTER = 0.03
_PORT = 29500
_KEY = b"of this benchmark"


@dataclass(frozen=True)
class Case:
    """One job.

    Attributes:
        timing: one of `TIMINGS`.
        options: of the method `gosgd`.
        steps: steps of the job.
        step_s: duration of a step of each worker.
        elements: number of weights, which are float64.
    """

    timing: str
    options: dict[str, Any] = field(default_factory=dict)
    steps: int = 400
    step_s: Sequence[float] = (0.1, 0.1, 0.1, 0.1)
    elements: int = 8192

    @property
    def workers(self) -> int:
        """Number of workers."""
        return len(self.step_s)


class WorkerResult(NamedTuple):
    """What one worker reports.

    Attributes:
        consensus: mean of the final weights, on the worker that holds the consensus.
        idle: part of the time in which its GPU had no work.
    """

    consensus: float | None
    steps: int
    sent: float
    idle: float


class Result(NamedTuple):
    """Result of a job.

    Attributes:
        move: distance that the consensus has moved per step of the job; with DDP it is 1.
        messages: messages per local step.
    """

    move: float
    messages: float
    workers: list[WorkerResult]

    @classmethod
    def of(cls, workers: list[WorkerResult]) -> Result:
        """Combine the reports of all workers."""
        (consensus,) = [one.consensus for one in workers if one.consensus is not None]
        job_steps = fmean(one.steps for one in workers)
        return cls(consensus / job_steps, fmean(one.sent for one in workers) / job_steps, workers)

    @property
    def idle(self) -> float:
        """The largest part of the time in which a GPU had no work."""
        return max(one.idle for one in self.workers)


def train(job: Job, case: Case) -> WorkerResult:
    """Train as one worker."""
    device = torch.device("cpu") if case.timing == CPU else job.device()
    gpu = None if case.timing == CPU else CudaGpu(device)
    model = torch.nn.Linear(case.elements, 1, bias=False, device=device, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    gradient = -torch.ones_like(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    step_s, jitter = case.step_s[job.rank], random.Random(job.rank)
    compute = time.sleep if gpu is None else partial(GPU_TIMINGS[case.timing], gpu)
    with gosgd.attach(model, optimizer, job=job, **case.options) as exchange:
        exchange.show = lambda line: None
        exchange.start()
        if job.clock.simulated:
            start_clock(exchange)
        else:
            time.sleep(jitter.random() * step_s)  # real workers do not stay in phase either
        began = time.monotonic()
        while exchange.progress(case.steps * case.workers) < 1:
            model.weight.grad = gradient
            if job.clock.simulated:
                pass_time(exchange)
            else:
                compute(step_s * jitter.uniform(1 - _JITTER, 1 + _JITTER))
            optimizer.step()
        idle = 0.0 if gpu is None else gpu.idle_s / (time.monotonic() - began)
        sent = exchange.stats()["sent"] or 0
    consensus = model.weight.mean().item() if exchange.holds_consensus else None
    return WorkerResult(consensus, exchange.status.process_steps, sent, idle)


def in_simulated_time(case: Case, latency_s: float = 0.0) -> Result:
    """Run a job with the timing `cpu` in simulated time."""
    worker = partial(train, case=case)
    return Result.of(run_workers(case.workers, worker, step_time=[*case.step_s], jitter=_JITTER, latency=latency_s))


class _GpuWorker:
    def __init__(self, rank: int, case: Case, directory: ShmDirectory) -> None:
        job = Job(rank, case.workers, rank, directory, supervised=True)
        self.train = partial(train, job, case)


def on_gpus(case: Case) -> Result:
    """Run a job in real time on the GPUs of this host. Workers share them if there are too few."""
    with (
        job_directories(1, case.workers) as (directory,),
        WorkerPool(case.workers, _GpuWorker, case, directory) as pool,
    ):
        return Result.of(pool.call("train"))


class _HostWorker:
    def __init__(self, rank: int, case: Case, names: list[str], address: str, directories: list[ShmDirectory]) -> None:
        network_namespaces.move_to(names[rank])
        os.environ |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}
        store = TCPStore(address, _PORT, case.workers, rank == 0, timedelta(seconds=120))
        hosts = Hosts(store, _KEY, "exchange", [[one] for one in range(case.workers)], [rank])
        self.train = partial(train, Job(rank, case.workers, 0, directories[rank], supervised=True, hosts=hosts), case)


def over_a_link(case: Case, copies_per_step: float) -> Result:
    """Run a job in real time, with each worker in a network namespace whose link carries this many copies per step."""
    mbits_per_s = copies_per_step * 64 * case.elements / fmean(case.step_s) / 1e6
    with network_namespaces.network(case.workers) as network, job_directories(case.workers, case.workers) as places:
        for host in range(case.workers):
            network.limit(host, mbits_per_s, queue_ms=200)
        with WorkerPool(case.workers, _HostWorker, case, network.names, network.addresses[0], places) as pool:
            return Result.of(pool.call("train"))
