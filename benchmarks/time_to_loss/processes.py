"""Runs one trial in processes of its own: a runner, which also evaluates, and its four workers."""

from __future__ import annotations

import dataclasses
import json
import multiprocessing
import os
import secrets
import signal
import socket
import tempfile
from contextlib import ExitStack
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch

from benchmarks.common import network_namespaces, report
from benchmarks.time_to_loss import language_model, snapshots, worker
from benchmarks.time_to_loss.engines import OWN_ADDRESS
from benchmarks.time_to_loss.killed_workers import train_with_kills
from benchmarks.time_to_loss.trial import LINK_STEPS, SCENARIOS, WORKERS, Outcome, Trial
from gosgd.gossip.membership import job_directory
from gosgd.gossip.store.signed_records import SECRET
from gosgd.launch.process_setup import PR_SET_PDEATHSIG, prctl

QUEUE_MS = 50.0
"""Longest wait of a packet for the slow link; a packet that would wait longer is dropped."""
_OUTCOME = "outcome.json"
_LOG = "output.log"

# Runners are forks of a server that has imported these modules, as far as they are installed.
_RUNNERS = multiprocessing.get_context("forkserver")
_IMPORTS = [__name__, "torch._dynamo", "torchft.local_sgd", "gosgd.launch.workers.yaml_worker"]


def link_mbits_per_s(parameters: int, step_ms: float) -> float:
    """Return the bandwidth of the slow link in each direction."""
    return 32 * parameters / (LINK_STEPS * step_ms / 1e3) / 1e6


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
            return Outcome.from_fields(json.loads((folder / _OUTCOME).read_text()))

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
    report.run(lambda: _train_and_evaluate(trial, folder))


def _train_and_evaluate(trial: Trial, folder: Path) -> None:
    kills = 0
    if SCENARIOS[trial.scenario].kills:
        kills = train_with_kills(trial, folder)
    else:
        _train(trial, folder)
    outcome = snapshots.evaluate(trial, folder, kills)
    (folder / _OUTCOME).write_text(json.dumps(dataclasses.asdict(outcome)))


def _train(trial: Trial, folder: Path) -> None:
    """Create the hosts of the scenario, and run the workers on them."""
    hosts = SCENARIOS[trial.scenario].hosts
    with ExitStack() as stack:
        namespaces: list[str | None] = [None]
        addresses = ["127.0.0.1"]
        environment = {"GLOO_SOCKET_IFNAME": "lo"}
        if hosts > 1:
            network = stack.enter_context(network_namespaces.network(hosts))
            bandwidth = link_mbits_per_s(language_model.count_parameters(trial.task), trial.step_ms)
            for host in range(hosts):
                network.limit(host, bandwidth, QUEUE_MS)
            namespaces = list(network.names)
            addresses = network.addresses
            environment = {"GLOO_SOCKET_IFNAME": "eth0", "UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}
        environment |= {"MASTER_ADDR": addresses[0], "MASTER_PORT": str(_free_port()), "WORLD_SIZE": str(WORKERS)}
        environment[SECRET] = secrets.token_hex(32)
        memories = [stack.enter_context(tempfile.TemporaryDirectory(dir=job_directory.root())) for _ in range(hosts)]

        workers: list[BaseProcess] = []
        stack.callback(_kill, workers)
        for rank in range(WORKERS):
            host, local_rank = divmod(rank, WORKERS // hosts)
            place = {"RANK": str(rank), "LOCAL_RANK": str(local_rank)}
            place |= {OWN_ADDRESS: addresses[host], job_directory.SHM_DIR: memories[host]}
            arguments = (trial, folder, namespaces[host], environment | place)
            process = multiprocessing.get_context("fork").Process(target=_work, args=arguments)
            process.start()
            workers.append(process)
        _wait_for(workers)


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def _work(trial: Trial, folder: Path, namespace: str | None, environment: dict[str, str]) -> None:
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if namespace is not None:
        network_namespaces.move_to(namespace)
    os.environ |= environment
    worker.train(trial, folder)


def _wait_for(workers: list[BaseProcess]) -> None:
    """Wait until all workers have ended, or until the first one fails."""
    running = {process.sentinel: process for process in workers}
    while running:
        for sentinel in wait(list(running)):
            assert isinstance(sentinel, int)
            process = running.pop(sentinel)
            process.join()
            if process.exitcode:
                raise SystemExit(f"worker {workers.index(process)} has ended with code {process.exitcode}")


def _kill(workers: list[BaseProcess]) -> None:
    for process in workers:
        process.kill()
        process.join()
