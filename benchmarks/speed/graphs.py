"""Time and memory of one exchange on a graph, beside a handwritten `batch_isend_irecv` with an average."""

import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import gosgd
from benchmarks.common import command_line, peak_memory, report
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.worker_pool import WorkerPool


class Worker:
    """A process with one vector of weights, which it exchanges without training."""

    def __init__(self, rank: int, directory: ShmDirectory, graph: str, parameters: int) -> None:
        self._job = gosgd.Job(rank, directory.founders, rank, directory, supervised=True)
        model = nn.ParameterList([torch.randn(parameters)])
        self._exchange = gosgd.build("matrix", model, job=self._job, schedule=graph)
        self._exchange.snapshots.publish_regularly(False)
        self._exchange.start()
        self._received = torch.zeros_like(self._exchange.flat.vector)

    def added_bytes(self, exchanges: int) -> int:
        """Return by how much the first exchanges raise the resident memory at its peak."""
        before = peak_memory.reset()
        self.seconds(False, exchanges)
        return peak_memory.peak() - before

    def seconds(self, by_hand: bool, exchanges: int) -> float:
        """Return the mean time of an exchange."""
        dist.barrier()
        began = time.perf_counter()
        for index in range(exchanges):
            if by_hand:
                self._one_peer_exponential(index)
            else:
                self._exchange.step()
        return (time.perf_counter() - began) / exchanges

    def _one_peer_exponential(self, index: int) -> None:
        rank, workers, weights = self._job.rank, self._job.workers, self._exchange.flat.vector
        distance = 2 ** (index % (workers - 1).bit_length())
        receive = dist.P2POp(dist.irecv, self._received, (rank + distance) % workers)
        for work in dist.batch_isend_irecv([receive, dist.P2POp(dist.isend, weights, (rank - distance) % workers)]):
            work.wait()
        weights.lerp_(self._received, 0.5)

    def close(self) -> None:
        self._exchange.close()


def measure(graph: str, workers: int, parameters: int, rounds: int, exchanges: int) -> dict[str, Any]:
    """Return the added memory of a worker, and the seconds of both kinds of exchange in alternating rounds."""
    directory = ShmDirectory.create(workers, workers)
    try:
        with WorkerPool(workers, Worker, directory, graph, parameters) as pool:
            found = {"added_bytes": max(pool.call("added_bytes", 3)), "gosgd": [], "by hand": []}
            for _ in range(rounds):
                for kind in ("gosgd", "by hand"):
                    found[kind].append(max(pool.call("seconds", kind == "by hand", exchanges)))
            pool.call("close")
    finally:
        directory.remove()
    return found


def main(arguments: list[str] | None = None) -> None:
    """Measure and print the tables."""
    parser = command_line.parser("speed.graphs", __doc__)
    parser.add_argument("--parameters", type=command_line.COUNT, default=7_000_000, help="of float32")
    parser.add_argument("--workers", type=command_line.whole(2), default=2, help="for the time")
    parser.add_argument("--memory-workers", type=command_line.whole(2), default=8, help="for the memory")
    parser.add_argument("--rounds", type=command_line.COUNT, default=20, help="of each kind of exchange")
    parser.add_argument("--exchanges", type=command_line.COUNT, default=10, help="in a round")
    given, machine = command_line.begin(parser, arguments, parameters=1000, memory_workers=3, rounds=2)

    timed = measure("one_peer_exponential", given.workers, given.parameters, given.rounds, given.exchanges)
    ratio = report.spread(ours / theirs for ours, theirs in zip(timed["gosgd"], timed["by hand"], strict=True))
    rows = [[kind, report.spread(timed[kind]).text(scale=1e3)] for kind in ("gosgd", "by hand")]
    print(report.table(["one_peer_exponential", "ms"], [*rows, ["ratio", ratio.text()]]))

    graphs = ("one_peer_exponential", "ring", "complete")
    memory = {graph: measure(graph, given.memory_workers, given.parameters, 0, 0)["added_bytes"] for graph in graphs}
    print(report.table(["graph", "added MiB"], [[graph, f"{size / 2**20:.1f}"] for graph, size in memory.items()]))
    report.finish(given, machine, {"time": timed, "added_bytes": memory})


if __name__ == "__main__":
    report.run(main)
