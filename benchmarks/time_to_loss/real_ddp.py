"""The loops of torch's DDP and of torchft in real time, which confirm those of simulated_ddp.py."""

from __future__ import annotations

import importlib
import threading
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import TCPStore
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.common.simulated_gpu import SimulatedGpu
from benchmarks.time_to_loss.language_model import Replica
from benchmarks.time_to_loss.simulated_ddp import BACKWARD_PART, divide, first_shares
from benchmarks.time_to_loss.stopwatch import Stopwatch
from benchmarks.time_to_loss.trial import Outcome, Trial

LOOPBACK = "127.0.0.1"


def _wait_for_backward_pass(gpu: SimulatedGpu, step_s: float) -> None:
    """Launch a step, and return when its all-reduce may begin."""
    gpu.launch(step_s)
    time.sleep(max(0.0, gpu.record().at - BACKWARD_PART * step_s - time.monotonic()))


def train_ddp(trial: Trial, stopwatch: Stopwatch) -> Outcome | None:
    """Train as one process of torch's default group, with its share of each batch. Rank 0 returns the outcome."""
    rank = dist.get_rank()
    replica = Replica(trial, whole_batches=True)
    module = DistributedDataParallel(replica.model)
    shares = first_shares(trial)
    gpu = SimulatedGpu()
    dist.barrier()
    stopwatch.start(rank)
    for step in range(trial.steps):
        step_time = trial.conditions.step_time(rank, stopwatch.elapsed() / trial.step_s)
        size = shares[rank] / trial.batch
        _wait_for_backward_pass(gpu, size * step_time * trial.step_s)
        replica.backward(module, slice(sum(shares[:rank]), sum(shares[: rank + 1])), factor=size)
        replica.update(step)
        if trial.engine == "rebalanced":
            step_times = torch.zeros(trial.workers)
            step_times[rank] = step_time
            dist.all_reduce(step_times)
            shares = divide(trial.task.sequences, step_times.tolist())
    gpu.synchronize()
    stopwatch.stop(rank)
    dist.barrier()
    return None if rank else Outcome(replica.held_out_loss(), stopwatch.seconds)


def why_no_torchft() -> str:
    """Return why torchft cannot be imported, or an empty string if it can."""
    try:
        importlib.import_module("torchft")
    except ImportError as error:
        return str(error)
    return ""


def _time_limit(trial: Trial) -> timedelta:
    return timedelta(seconds=trial.options["time_limit_steps"] * trial.step_s)


def serve_lighthouse(trial: Trial, port: int) -> None:
    """Run torchft's server, which decides who takes part in a step, until this process is killed."""
    from torchft.coordination import LighthouseServer

    limit_ms = _time_limit(trial) // timedelta(milliseconds=1)
    times = {"join_timeout_ms": limit_ms, "heartbeat_timeout_ms": limit_ms, "quorum_tick_ms": 20}
    lighthouse = LighthouseServer(bind=f"{LOOPBACK}:{port}", min_replicas=trial.workers - 1, **times)
    threading.Event().wait()
    lighthouse.shutdown()


def train_torchft(trial: Trial, stopwatch: Stopwatch, rank: int, restarts: int, port: int) -> Outcome:
    """Average the gradients of each step among the living workers. A restarted one gets the state of another."""
    from torchft import Manager, ProcessGroupGloo

    replica = Replica(trial, rank, restarts)

    def load(state: dict[str, Any]) -> None:
        replica.model.load_state_dict(state["model"])
        replica.optimizer.load_state_dict(state["optimizer"])

    store = TCPStore(LOOPBACK, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=5 * _time_limit(trial)),
        load_state_dict=load,
        state_dict=lambda: {"model": replica.model.state_dict(), "optimizer": replica.optimizer.state_dict()},
        min_replica_size=trial.workers - 1,
        init_sync=False,  # all workers start with the same weights
        replica_id=f"worker{rank}",
        store_addr=LOOPBACK,
        store_port=store.port,
        rank=0,
        world_size=1,
        lighthouse_addr=f"http://{LOOPBACK}:{port}",
        hostname=LOOPBACK,
        heartbeat_interval=_time_limit(trial) / 8,
    )
    gpu = SimulatedGpu()
    while manager.current_step() < trial.steps:
        manager.start_quorum()
        if not restarts and not manager.current_step():
            manager.wait_quorum()  # connects the workers, which the other engines also do before their first step
            stopwatch.start(rank)
        _wait_for_backward_pass(gpu, trial.step_s)
        replica.backward()
        gradients = [parameter.grad for parameter in replica.model.parameters() if parameter.grad is not None]
        mean = parameters_to_vector(gradients)
        manager.allreduce(mean).wait()
        vector_to_parameters(mean, gradients)
        if manager.should_commit():
            replica.update(manager.current_step() - 1)
        replica.optimizer.zero_grad()
    gpu.synchronize()
    stopwatch.stop(rank)
    return Outcome(replica.held_out_loss(), stopwatch.seconds)
