"""Compare simulated time with the wall-clock time of the same job on emulated hosts. Needs root, `ip` and `tc`.

Each real worker has a network namespace whose link is limited in both directions, and sleeps for its step times.
"""

import contextlib
import json
import os
import secrets
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.train_command import Settings
from benchmarks.simulation.jobs import train
from gosgd.gossip.communication.membership.shm_directory import root
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.launch.experiments.report.run_reader import RunData

MBITS_PER_S = 16
SIMULATE: Settings = {"step_time": 0.4, "jitter": 0.5, "bandwidth": f"{MBITS_PER_S}Mbit/s"}
METHODS: dict[str, Settings] = {
    "gosgd": {"method": "gosgd", "rho": 0.5},
    "p2p": {"method": "p2p"},
    "async_diloco": {"method": "async_diloco"},
    "persyn": {"method": "persyn", "tau": 4},
    "fully_sync": {"method": "fully_sync"},
    "bfloat16": {"method": "fully_sync", "compress": "bfloat16"},
    "float16": {"method": "fully_sync", "compress": "float16"},
    "powersgd": {"method": "fully_sync", "compress": "powersgd"},
    "easgd": {"method": "easgd", "tau": 4},
    "easgd_async": {"method": "easgd", "mode": "async", "tau": 8},
    "downpour": {"method": "downpour", "n_push": 8, "n_fetch": 8, "server_lr": 1},
    "ring": {"method": "matrix", "schedule": "ring", "tau": 4},
    "persyn_overlap": {"method": "persyn", "tau": 2, "overlap_steps": 1},
    "one_peer_overlap": {"method": "matrix", "schedule": "one_peer_exponential", "overlap_steps": 1},
    "ring_every_step": {"method": "matrix", "schedule": "ring"},
    "ring_streamed": {"method": "matrix", "schedule": "ring", "tau": 2, "blocks": 2, "overlap_steps": 2},
}
_LEARNING_RATE = 0.001
_WIDTH = 2048


def _slower_cluster(slowdown: int) -> Settings:
    return SIMULATE | {"step_time": slowdown * SIMULATE["step_time"], "bandwidth": f"{MBITS_PER_S / slowdown}Mbit/s"}


class PacedSGD(torch.optim.SGD):
    """Sleeps for the simulated step time before each forward pass, so that DDP's all-reduce follows the sleep.

    Before that, worker 0 appends the bytes that its network interface has sent to the file `counts`, if it is given.
    """

    def __init__(self, params: Iterable[Any], lr: float, workers: int, slowdown: int = 1, counts: str = "") -> None:
        super().__init__(params, lr=lr)
        self._counts = counts
        self._times = StepTimes(SimulateConfig(**_slower_cluster(slowdown)), workers, seed=0)
        self._steps = 0

    def zero_grad(self, set_to_none: bool = True) -> None:
        super().zero_grad(set_to_none)
        if self._counts and os.environ["RANK"] == "0":
            with Path(self._counts).open("a") as file:
                file.write(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())
        time.sleep(self._times.of(int(os.environ["RANK"]), self._steps))
        self._steps += 1


def job(exchange: Settings, workers: int, steps: int) -> Settings:
    """Return a job whose 614 kB of weights take three quarters of a step on the link."""
    return {
        "name": exchange["method"],
        "data": {"name": "digits", "batch_size": 16},
        "model": {"name": "mlp", "hidden": [_WIDTH]},
        "optimizer": {"name": "sgd", "lr": _LEARNING_RATE},
        "exchange": exchange,
        "train": {"steps": steps, "sampling": "independent"},
        "run": {"workers": workers, "log_every": 1, "checkpoint_every": 0},  # simulated time has no such pauses
    }


@contextlib.contextmanager
def emulated_hosts(hosts: int, workers: int) -> Iterator[tuple[network_namespaces.Network, list[Callable[[], None]]]]:
    """Yield a network, and for each rank a function that makes the calling process that worker, on its host."""
    with network_namespaces.network(hosts) as network, tempfile.TemporaryDirectory(dir=root()) as memory:
        common = {"MASTER_ADDR": network.addresses[0], "MASTER_PORT": "29500", "WORLD_SIZE": str(workers)}
        common |= {"GOSGD_SECRET": secrets.token_hex(32), "UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}

        def enter(rank: int) -> None:
            host, local_rank = divmod(rank, workers // hosts)
            network_namespaces.move_to(network.names[host])
            os.environ.update(common, RANK=str(rank), LOCAL_RANK=str(local_rank), GOSGD_SHM_DIR=f"{memory}/{host}")

        for host in range(hosts):
            Path(memory, str(host)).mkdir(0o700)
        yield network, [partial(enter, rank) for rank in range(workers)]


def on_hosts(settings: Settings, folder: Path, hosts: int, slowdown: int = 1, latency_ms: int = 0) -> RunData:
    """Train in wall-clock time, with the workers divided among network namespaces."""
    with emulated_hosts(hosts, settings["run"]["workers"]) as (network, workers):
        for host in range(hosts):
            network.limit(host, MBITS_PER_S / slowdown, queue_ms=100 * slowdown, also_received=True)
            if latency_ms:
                network.emulate(host, latency_ms / 1e3, 0, 0)
        return train(settings, folder, workers)


def measure(
    method: str,
    workers: int,
    steps: int,
    workers_per_node: int = 1,
    slowdown: int = 1,
    latency_ms: int = 0,
    width: int = _WIDTH,
) -> dict[str, float]:
    """Return the time and the final loss of both runs, and the simulated time without the bandwidth limit."""
    settings = job(METHODS[method], workers, steps)
    settings["model"]["hidden"] = [width]
    cluster = _slower_cluster(slowdown) | {"workers_per_node": workers_per_node, "latency": latency_ms / 1e3}
    paced = {
        "name": "benchmarks.simulation.fidelity:PacedSGD",
        "lr": _LEARNING_RATE,
        "workers": workers,
        "slowdown": slowdown,
    }
    with tempfile.TemporaryDirectory() as folder:
        counts = Path(folder, "counts")
        real_settings = settings | {"optimizer": paced | {"counts": str(counts)}}
        real = on_hosts(real_settings, Path(folder, "real"), workers // workers_per_node, slowdown, latency_ms)
        simulated = train(settings | {"simulate": cluster}, Path(folder, "simulated"))
        unlimited = train(settings | {"simulate": cluster | {"bandwidth": None}}, Path(folder, "unlimited"))
        link_ratio = {}
        if METHODS[method]["method"] == "fully_sync" and workers_per_node == 1 and steps > 1:
            first, *_, last = map(int, counts.read_text().split())  # these enclose all steps but the last
            lines = map(json.loads, Path(folder, "simulated/workers/0/metrics.jsonl").read_text().splitlines())
            sent_bytes = next(line["total_sent_bytes"] for line in lines if line["step"] == steps - 1)
            link_ratio["ratio to the interface's bytes"] = sent_bytes / (last - first)
    assert real.elapsed is not None
    return {
        "real s": real.elapsed,
        "simulated s": simulated.summary["simulated_seconds"],
        "ratio": simulated.summary["simulated_seconds"] / real.elapsed,
        "ratio without the link model": unlimited.summary["simulated_seconds"] / real.elapsed,
        "ratio of bytes": simulated.summary["sent_bytes_per_worker"] / real.summary["sent_bytes_per_worker"],
        "real loss": real.summary["loss"],
        "simulated loss": simulated.summary["loss"],
        **link_ratio,
    }


def compare(methods: str, measure_one: Callable[[str], dict[str, float]]) -> dict[str, dict[str, float]]:
    """Measure each of the comma-separated methods, print a table, and return the results."""
    results = {}
    for method in methods.split(","):
        results[method] = figures = measure_one(method)
        report.progress(f"{method}: {figures}")
    columns = max(results.values(), key=len)
    rows = [[name, *(f"{own[key]:.3f}" if key in own else "-" for key in columns)] for name, own in results.items()]
    print(report.table(["method", *columns], rows))
    return results


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.fidelity", __doc__)
    command.add_argument("--methods", type=command_line.some_of(METHODS), default=",".join(METHODS), help="to compare")
    command.add_argument("--workers", type=command_line.whole(2), default=8, help="on all hosts together")
    command.add_argument("--workers-per-node", type=command_line.COUNT, default=1, help="workers that share a link")
    command.add_argument("--steps", type=command_line.COUNT, default=128, help="local steps of each worker")
    command.add_argument("--slowdown", type=command_line.COUNT, default=1, help="of steps and links, for busy machines")
    command.add_argument("--latency-ms", type=command_line.whole(0), default=0, help="one way, between any two hosts")
    command.add_argument("--width", type=command_line.COUNT, default=_WIDTH, help="hidden units, of 300 bytes each")
    given, machine = command_line.begin(command, arguments, methods="persyn", workers=2, steps=4)
    if reason := network_namespaces.why_none():
        command.error(reason)
    if given.workers % given.workers_per_node:
        command.error(f"got --workers {given.workers}, expected a multiple of --workers-per-node")
    results = compare(
        given.methods,
        lambda method: measure(
            method, given.workers, given.steps, given.workers_per_node, given.slowdown, given.latency_ms, given.width
        ),
    )
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
