"""Cost of an exchange between hosts: gossip over NIXL compared with no exchange and DDP over gloo.

Two processes in separate network namespaces train at the same time; UCX and gloo use TCP. The baseline is a copy, a
socket transfer and a lerp.
"""

import contextlib
import copy
import os
import statistics
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined, unused-ignore]
from torch.nn.parallel import DistributedDataParallel

import gosgd
from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import SharedCounters, job_directories
from benchmarks.common.training_loops import BATCH_SIZE, NETWORKS, Loop, timed
from benchmarks.speed import slow_link
from benchmarks.speed.exchange import Round, flattened, ratios
from benchmarks.speed.socket_baseline import SocketExchange, connect
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.worker_pool import WorkerPool

WORKERS = 2
PORT = 29500
RATES = {"0.1": 0.1, "0.4": 0.4, "1": 1.0}
WIRES = ["float32", "bfloat16"]
FLOORS = {f"socket {wire}": getattr(torch, wire) for wire in WIRES}
VARIANTS = ["none", "ddp", *FLOORS, *(f"{wire} {rate}" for wire in WIRES for rate in RATES)]
_KEY = b"of this benchmark"
_WARM_UP = 10
HEADER = ["variant", "step ms", "over none", "baseline at rho", "exchange, us per step", "merged per step"]
_NAMES = {"ddp": "DDP over gloo"} | {f"socket {wire}": f"baseline, {wire}, every step" for wire in WIRES}


class Worker:
    """Process on its own emulated host.

    Args:
        namespaces: network namespaces of the hosts.
        address: address of the first host.
        network: name of the model.
        directories: job directories, [exchange][host].
    """

    def __init__(
        self,
        rank: int,
        namespaces: list[str],
        address: str,
        network: str,
        batch: int,
        directories: list[list[ShmDirectory]],
    ) -> None:
        network_namespaces.move_to(namespaces[rank])
        os.environ |= {"GLOO_SOCKET_IFNAME": "eth0", "UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}
        self._store = TCPStore(address, PORT, WORKERS, rank == 0, timedelta(seconds=60))
        dist.init_process_group("gloo", store=PrefixStore("group", self._store), rank=rank, world_size=WORKERS)
        self._rank = rank
        self._batch = batch
        self._counters = SharedCounters(directories[0][0].path / "counters", WORKERS)
        self._directories = [places[rank] for places in directories]
        self._network = NETWORKS[network]
        model = self._network.build()
        plain, ddp = copy.deepcopy(model), copy.deepcopy(model)
        self._loops = {
            "none": self._loop(plain),
            "ddp": self._loop(ddp, module=DistributedDataParallel(ddp, gradient_as_bucket_view=True)),
        }
        self._peer = connect(rank, address, PORT + 1)
        for name, dtype in FLOORS.items():
            own = copy.deepcopy(model)
            baseline = SocketExchange(FlatParameters(own).vector, dtype, self._peer)
            self._loops[name] = self._loop(own, exchange=baseline.exchange)
        self._model = model
        self._gossip: gosgd.GoSGD | None = None

    def parameters(self) -> int:
        """Number of parameters of the model."""
        return sum(parameter.numel() for parameter in self._model.parameters())

    def _loop(self, model: nn.Module, **options: Any) -> Loop:
        return Loop(model, self._network.shape, self._rank, batch=self._batch, **options)

    def _job(self) -> Job:
        directory = self._directories.pop()
        ranks = [[rank] for rank in range(WORKERS)]
        hosts = Hosts(self._store, _KEY, f"exchange/{len(self._directories)}", ranks, ranks[self._rank])
        return Job(self._rank, WORKERS, 0, directory, supervised=True, hosts=hosts)

    def open(self, wire: str) -> None:
        """Start a gossip exchange, which only runs during its own variants."""
        model = copy.deepcopy(self._model)
        self._gossip = gosgd.GoSGD(
            model, job=self._job(), seed=0, rho=0.0, compress=None if wire == "float32" else wire
        )
        self._loops["gossip"] = self._loop(model, exchange=self._gossip.step)
        self._gossip.start()
        while not self._gossip.queue.available(0):
            time.sleep(0.01)
            self._gossip.step()

    def close(self) -> None:
        """End the gossip exchange."""
        assert self._gossip is not None
        self._gossip.close(10.0)
        self._gossip = None

    def run(self, variant: str, warm_up: int, steps: int) -> Round:
        """Run one round of a variant, at the same time as the other worker."""
        if self._gossip is None:
            meets = variant != "none"
            return Round(timed(self._loops[variant].step, warm_up, steps, self._counters, self._rank, meets), 0)
        self._gossip.rho = RATES[variant.split()[1]]
        before, began = self._gossip.queue.counters.received, self._gossip.steps
        timing = timed(self._loops["gossip"].step, warm_up, steps, self._counters, self._rank, collective=False)
        merged = self._gossip.queue.counters.received - before
        return Round(timing, merged / max(1, self._gossip.steps - began))


@contextlib.contextmanager
def hosts(network: str, exchanges: int, batch: int = BATCH_SIZE) -> Any:
    """Create the network and its two workers, for a number of exchanges."""
    with contextlib.ExitStack() as stack:
        net = stack.enter_context(network_namespaces.network(WORKERS))
        pairs = [stack.enter_context(job_directories(WORKERS, WORKERS)) for _ in range(exchanges + 1)]
        pool = WorkerPool(WORKERS, Worker, net.names, net.addresses[0], network, batch, pairs)
        yield stack.enter_context(pool)


def measure(network: str, rounds: int, steps: int, batch: int) -> dict[str, Any]:
    """Measure all variants in turns; lists are [rounds][workers]."""
    found: dict[str, Any] = {"model": network, "workers": WORKERS, "steps": steps, "batch": batch}
    found["variants"] = {variant: {"step_s": [], "exchange_s": [], "merged": []} for variant in VARIANTS}
    with hosts(network, rounds * len(WIRES), batch) as pool:
        found["parameters"] = pool.call("parameters")[0]

        def run(variant: str) -> None:
            made: list[Round] = pool.call("run", variant, _WARM_UP, steps)
            lists = found["variants"][variant]
            lists["step_s"].append([one.timing.step for one in made])
            lists["exchange_s"].append([one.timing.exchange for one in made])
            lists["merged"].append([one.merged for one in made])

        for turn in range(rounds):
            report.progress(f"{network}: round {turn + 1} of {rounds}")
            for variant in ("none", "ddp", *FLOORS):
                run(variant)
            for wire in WIRES:
                pool.call("open", wire)
                for rate in RATES:
                    run(f"{wire} {rate}")
                pool.call("close")
    return found


def show(found: dict[str, Any]) -> None:
    """Print the table of step times."""
    rows = []
    for variant in VARIANTS:
        lists, ratio = found["variants"][variant], ratios(found, variant)
        own = spread(flattened(lists["exchange_s"]))
        gossips = variant.split()[0] in WIRES
        name = f"gossip {variant.replace(' ', ', rho=')}" if gossips else _NAMES.get(variant, variant)
        least = ""
        if gossips:
            wire, rate = variant.split()
            least = f"{1 + RATES[rate] * (ratios(found, f'socket {wire}').median - 1):.3f}"
        rows.append(
            [
                name,
                spread(flattened(lists["step_s"])).text(2, 1e3),
                ratio.text(3),
                least,
                own.text(0, 1e6) if gossips else "",
                f"{statistics.fmean(flattened(lists['merged'])):.3f}" if gossips else "",
            ]
        )
    size = f"{found['parameters']:,} parameters, batch {found['batch']}"
    print(f"\n{found['model']}: {size}, 2 workers in 2 network namespaces")
    print(report.table(HEADER, rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.hosts", __doc__)
    parser.add_argument("--model", default="7m", choices=["7m", "200k"])
    parser.add_argument("--batch", type=command_line.COUNT, default=BATCH_SIZE, help="batch size")
    parser.add_argument("--rounds", type=command_line.COUNT, default=8)
    parser.add_argument("--steps", type=command_line.COUNT, default=100, help="timed steps per round")
    parser.add_argument(
        "--slow-link", type=command_line.COUNT, metavar="MBITS", help="instead, time whole jobs on such a link"
    )
    given, found = command_line.begin(parser, arguments, model="200k", rounds=1, steps=10)
    if why := network_namespaces.why_none():
        parser.error(why)
    if given.slow_link:
        results = {"slow_link": slow_link.measure(given.slow_link, given.steps)}
    else:
        results = {"cost": measure(given.model, given.rounds, given.steps, given.batch)}
        show(results["cost"])
    print()
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
