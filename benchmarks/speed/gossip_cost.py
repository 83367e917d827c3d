"""CPU time that GoSGD needs per byte sent, on one host and between two. Needs root and `ip`.

Two workers sleep instead of computing, so all CPU time is the exchange's, including its network thread. To measure
another version of gosgd, set PYTHONPATH=CHECKOUT/src:. and start Python with -P.
"""

import os
import statistics
import time
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import TCPStore  # type: ignore[attr-defined, unused-ignore]

import gosgd
from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.shared_memory import job_directories
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool

WORKERS = 2
MODELS = {"200k": 200_000, "7m": 7_000_000, "25m": 25_000_000}
RATES = (0.25, "auto")
_STEP_S = 0.1


class Worker:
    def __init__(self, rank: int, namespaces: list[str], address: str) -> None:
        network_namespaces.move_to(namespaces[rank])
        os.environ |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}
        self._store = TCPStore(address, 29500, WORKERS, rank == 0, timedelta(seconds=60))
        self._rank = rank

    def run(self, directories: list[ShmDirectory], parameters: int, rho: Any, steps: int) -> tuple[float, float]:
        """Return the CPU seconds and the bytes sent after a warm-up. There is one directory per host."""
        rank = self._rank
        job = Job(rank, WORKERS, rank, directories[0], supervised=True)
        if len(directories) > 1:
            hosts = Hosts(self._store, b"of this benchmark", directories[0].path.name, [[0], [1]], [rank])
            job = Job(rank, WORKERS, 0, directories[rank], supervised=True, hosts=hosts)
        with gosgd.GoSGD(torch.nn.ParameterList([torch.randn(parameters)]), job=job, rho=rho) as exchange:
            exchange.snapshots.publish_regularly(False)
            exchange.start()
            for count in (steps // 3, steps):
                start_s, start_bytes = time.process_time(), exchange.stats()["sent_bytes"] or 0
                for _ in range(count):
                    time.sleep(_STEP_S)
                    exchange.step()
            seconds, end_bytes = time.process_time() - start_s, exchange.stats()["sent_bytes"] or 0
        return seconds, end_bytes - start_bytes


def measure(pool: WorkerPool, hosts: int, model: str, rho: Any, steps: int) -> tuple[float, float]:
    """Return the nanoseconds per byte, and the messages per worker and step."""
    with job_directories(hosts, WORKERS) as directories:
        seconds, nbytes = map(sum, zip(*pool.call("run", directories, MODELS[model], rho, steps), strict=True))
    return 1e9 * seconds / nbytes, nbytes / (4 * MODELS[model] * WORKERS * steps)


def main(arguments: list[str] | None = None) -> None:
    parser = command_line.parser("speed.gossip_cost", __doc__)
    parser.add_argument("--models", type=command_line.some_of(MODELS), default="7m,25m", help="their parameters")
    parser.add_argument("--rounds", type=command_line.COUNT, default=3, help="runs of each case")
    parser.add_argument("--steps", type=command_line.COUNT, default=40, help="timed steps per run")
    args, machine = command_line.begin(parser, arguments, models="200k", rounds=1, steps=12)
    if reason := network_namespaces.why_none():
        parser.error(reason)
    cases = [(hosts, model, rho) for hosts in (1, 2) for model in args.models.split(",") for rho in RATES]
    rows, results = [], []
    with (
        network_namespaces.network(WORKERS) as network,
        WorkerPool(WORKERS, Worker, network.names, network.addresses[0]) as pool,
    ):
        for hosts, model, rho in cases:
            costs, rates = zip(*(measure(pool, hosts, model, rho, args.steps) for _ in range(args.rounds)), strict=True)
            results.append({"hosts": hosts, "model": model, "rho": rho, "ns_per_byte": costs, "rates": rates})
            rows.append([str(hosts), model, str(rho), report.spread(costs).text(3), f"{statistics.fmean(rates):.2f}"])
    print(report.table(["hosts", "model", "rho", "ns per byte", "messages per step"], rows))
    report.finish(args, machine, results)


if __name__ == "__main__":
    report.run(main)
