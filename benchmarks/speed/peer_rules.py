"""CPU time per message and memory of `p2p`, relative to GoSGD in the same run.

Two workers on one host take turns. They do not compute gradients, so all CPU time is the exchange's. Each sends one
copy of the weights per step. Memory is the growth of a worker's peak, without the buffers of its peer.
"""

import time
from typing import Any

import torch
from torch import Tensor

import gosgd
from benchmarks.common import command_line, peak_memory, report
from benchmarks.common.shared_memory import job_directories
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.rules.base import State
from gosgd.gossip.rules.peer_rule import PeerLink, PeerMessage
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool

WORKERS = 2
MODELS = {"200k": 200_000, "7m": 7_000_000, "25m": 25_000_000}
_WARM_UP_STEPS = 6


class Push(gosgd.PeerRule):
    """Sends and merges as GoSGD does, and has no memory of its own."""

    def after_step(self, weights: Tensor, state: State, link: PeerLink) -> Tensor:
        link.send(link.peers[0], weights=weights)
        return weights

    def on_message(self, weights: Tensor, message: PeerMessage, state: State, link: PeerLink) -> Tensor:
        return weights.lerp_(message.weights, 0.5)


METHODS: dict[str, dict[str, Any]] = {
    "GoSGD": {"method": "gosgd", "rho": 1},
    "AD-PSGD": {"method": "p2p", "tau": 2},
    "push rule": {"method": "p2p", "rule": Push},
}


class Worker:
    def __init__(self, rank: int) -> None:
        self._rank = rank

    def start(self, directory: ShmDirectory, parameters: int, method: str) -> None:
        job = Job(self._rank, WORKERS, self._rank, directory, supervised=True)
        model = torch.nn.ParameterList([torch.randn(parameters)])
        self._resident_bytes = peak_memory.reset()
        self._exchange = gosgd.build(model=model, job=job, **METHODS[method])
        self._exchange.snapshots.publish_regularly(False)
        self._exchange.start()
        peak_memory.reset()

    def step(self, rank: int) -> tuple[float, float]:
        """Take a step if this is worker `rank`. Return its CPU seconds, and the copies of the weights sent."""
        exchange = self._exchange
        start_s, start_bytes = time.process_time(), exchange.counter.sent_bytes()
        if rank == self._rank:
            exchange.step()
        seconds, sent_bytes = time.process_time() - start_s, exchange.counter.sent_bytes() - start_bytes
        return seconds, sent_bytes / exchange.flat.vector.nbytes

    def stop(self) -> float:
        """Return the additional memory in copies of the weights."""
        nbytes = peak_memory.peak() - self._resident_bytes - peak_memory.mapped(f"/{1 - self._rank}-0.slot")
        copies: float = nbytes / self._exchange.flat.vector.nbytes
        self._exchange.close()
        return copies


def measure(model: str, method: str, steps: int) -> tuple[float, float]:
    """Return the CPU milliseconds for sending and receiving one copy of the weights, and the memory in such copies."""
    with job_directories(1, WORKERS) as (directory,), WorkerPool(WORKERS, Worker) as pool:
        pool.call("start", directory, MODELS[model], method)
        costs = [pool.call("step", rank)[rank] for _ in range(_WARM_UP_STEPS + steps) for rank in range(WORKERS)]
        seconds, messages = map(sum, zip(*costs[WORKERS * _WARM_UP_STEPS :], strict=True))
        return 1e3 * seconds / messages, max(pool.call("stop"))


def main(arguments: list[str] | None = None) -> None:
    parser = command_line.parser("speed.peer_rules", __doc__)
    parser.add_argument("--models", type=command_line.some_of(MODELS), default="7m,25m", help="their parameters")
    parser.add_argument("--rounds", type=command_line.COUNT, default=3, help="runs of each case")
    parser.add_argument("--steps", type=command_line.whole(2), default=16, help="timed steps per run")
    args, machine = command_line.begin(parser, arguments, models="200k", rounds=1, steps=4)
    rows, results = [], []
    for model in args.models.split(","):
        rounds = [{method: measure(model, method, args.steps) for method in METHODS} for _ in range(args.rounds)]
        for method in METHODS:
            times, copies = zip(*(one[method] for one in rounds), strict=True)
            ratios = [one[method][0] / one["GoSGD"][0] for one in rounds]
            results.append({"model": model, "method": method, "ms": times, "ratios": ratios, "copies": copies})
            rows.append([model, method, *(report.spread(values).text(2) for values in (times, ratios, copies))])
    print(report.table(["model", "method", "CPU ms per message", "relative to GoSGD", "copies of the weights"], rows))
    report.finish(args, machine, results)


if __name__ == "__main__":
    report.run(main)
