"""Runs a trial in real time and in processes of its own: a runner, which also kills, and its workers."""

from __future__ import annotations

import dataclasses
import json
import multiprocessing
import os
import secrets
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.common import network_namespaces, report
from benchmarks.common.torchft_job import LOOPBACK, free_port
from benchmarks.time_to_loss import divided_batches, own_methods, real_ddp, streaming_diloco
from benchmarks.time_to_loss.language_model import link_bytes_per_s
from benchmarks.time_to_loss.stopwatch import Stopwatch
from benchmarks.time_to_loss.trial import EVENT_STEPS, OWN_ENGINES, REAL_SLOWDOWN, RESTART_STEPS, Outcome, Trial
from gosgd.gossip.communication.membership import shm_directory
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.signed_records import SECRET_ENV
from gosgd.gossip.runtime.job import SHM_DIR_ENV, Job
from gosgd.launch.process_setup import PR_SET_PDEATHSIG, prctl

_FAST_MBITS_PER_S = 1000.0
_QUEUE_STEPS = 3
"""Longest wait of a packet for the link. A shorter queue would hold only a few packets, and drop the bursts."""
_POLL_S = 0.05
_OUTCOME = "outcome.json"
_LOG = "output.log"

# Runners are forks of a server that has imported these modules, as far as they are installed.
_RUNNERS = multiprocessing.get_context("forkserver")
_IMPORTS = [__name__, "torch._dynamo", "torchft"]


class Runners:
    """Runs trials, also from several threads at once."""

    def __init__(self) -> None:
        _RUNNERS.set_forkserver_preload(_IMPORTS)
        self._running: set[BaseProcess] = set()
        self._stopped = False

    def run(self, trial: Trial) -> Outcome:
        """Run a trial to its end.

        Raises:
            RuntimeError: a process has failed or was stopped. The message has the output of all of them.
        """
        with tempfile.TemporaryDirectory(prefix="time-to-loss-") as name:
            folder = Path(name)
            (folder / _LOG).touch()
            runner = _RUNNERS.Process(target=_run, args=(trial, folder))
            runner.start()
            self._running.add(runner)
            if self._stopped:
                runner.terminate()
            runner.join()
            self._running.remove(runner)
            if runner.exitcode:
                raise RuntimeError(f"{trial} has failed:\n{(folder / _LOG).read_text()}")
            return Outcome(**json.loads((folder / _OUTCOME).read_text()))

    def stop(self) -> None:
        """End the present trials, and all that start later."""
        self._stopped = True
        for runner in list(self._running):
            runner.terminate()


def _run(trial: Trial, folder: Path) -> None:
    os.setpgrp()  # after Ctrl-C the benchmark sends one signal; a second one would interrupt the cleanup
    with (folder / _LOG).open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    report.run(lambda: _train(trial, folder))


def _train(trial: Trial, folder: Path) -> None:
    """Create the hosts of the scenario, and run the workers on them until one has written the outcome."""
    with ExitStack() as stack:
        port = free_port()
        os.environ |= {"MASTER_PORT": str(port), "WORLD_SIZE": str(trial.workers), SECRET_ENV: secrets.token_hex(32)}
        if trial.conditions.link:
            network = stack.enter_context(network_namespaces.network(trial.workers))
            os.environ |= {"MASTER_ADDR": network.addresses[0], "GLOO_SOCKET_IFNAME": "eth0"}
            os.environ |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}
            memories = [
                stack.enter_context(tempfile.TemporaryDirectory(dir=shm_directory.root())) for _ in network.names
            ]
            hosts = list(zip(network.names, memories, strict=True))
            stopwatch = Stopwatch(trial.workers, partial(_slow_down, trial, network))
        else:
            directory = ShmDirectory.create(trial.workers, trial.workers)
            stack.callback(directory.remove)
            os.environ |= {"MASTER_ADDR": LOOPBACK, "GLOO_SOCKET_IFNAME": "lo", SHM_DIR_ENV: str(directory.path)}
            hosts = []
            stopwatch = Stopwatch(trial.workers)

        def start(rank: int, restarts: int) -> BaseProcess:
            return _fork(stack, partial(_work, trial, folder, stopwatch, rank, restarts, hosts))

        if trial.engine == "torchft":
            _fork(stack, real_ddp.torchft_job(trial, port).serve_lighthouse)
        _supervise(trial, stopwatch, start, folder / _OUTCOME)


def _slow_down(trial: Trial, network: network_namespaces.Network, rank: int, on: bool) -> None:
    mbits_per_s = 8 * link_bytes_per_s(trial) / 1e6 if on else _FAST_MBITS_PER_S
    network.limit(rank, mbits_per_s, queue_ms=1e3 * _QUEUE_STEPS * trial.step_s)


def _fork(stack: ExitStack, function: Callable[[], None]) -> BaseProcess:
    def run() -> None:
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        function()

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return process


def _supervise(trial: Trial, stopwatch: Stopwatch, start: Callable[[int, int], BaseProcess], outcome: Path) -> None:
    """Start the workers, kill and restart them in turn if the scenario says so, and wait for the outcome."""
    workers = [start(rank, 0) for rank in range(trial.workers)]
    kills = 0
    while any(process.is_alive() for process in workers) and not outcome.exists():
        for rank, process in enumerate(workers):
            if process.exitcode:
                raise SystemExit(f"worker {rank} has ended with code {process.exitcode}")
        is_due = stopwatch.elapsed() >= (kills + 1) * EVENT_STEPS * trial.step_s
        if trial.conditions.kills and is_due and not stopwatch.stopped:
            restarts, rank = divmod(kills, trial.workers)
            workers[rank].kill()
            kills += 1
            time.sleep(RESTART_STEPS * trial.step_s)
            workers[rank].join()
            workers[rank] = start(rank, restarts + 1)
        time.sleep(_POLL_S)
    if not outcome.exists():
        raise SystemExit("no worker has ended with the final model")


def _work(
    trial: Trial, folder: Path, stopwatch: Stopwatch, rank: int, restarts: int, hosts: list[tuple[str, str]]
) -> None:
    """Train as one worker. `hosts` has the network namespace and the shared memory of each rank, if they differ."""
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(0 if hosts else rank)}
    if hosts:
        namespace, os.environ[shm_directory.SHM_DIR_ENV] = hosts[rank]
        network_namespaces.move_to(namespace)
    if trial.engine == "balanced_sync":
        outcome = divided_batches.train(trial, Job.from_environment(), stopwatch, restarts)
    elif trial.engine in OWN_ENGINES:
        outcome = own_methods.train(trial, Job.from_environment(), stopwatch, restarts)
    elif trial.engine == "torchft":
        outcome = real_ddp.train_torchft(trial, stopwatch, rank, restarts, int(os.environ["MASTER_PORT"]))
    else:
        dist.init_process_group("gloo")
        is_diloco = trial.engine in ("diloco", "isoloco")
        outcome = (streaming_diloco.train if is_diloco else real_ddp.train_ddp)(trial, stopwatch)
    if outcome is not None:
        outcome = dataclasses.replace(outcome, seconds=outcome.seconds / REAL_SLOWDOWN)
        unfinished = folder / f"{rank}.partial"
        unfinished.write_text(json.dumps(dataclasses.asdict(outcome)))
        unfinished.replace(folder / _OUTCOME)
