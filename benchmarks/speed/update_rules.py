"""Time, memory and traffic of a training step with update rules, beside a step without one.

The traffic is compared with the counter of the loopback interface, so nothing else should use that.
"""

import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import gosgd
from benchmarks.common import command_line, report
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.rules.base import MixFunction, State
from gosgd.launch.worker_pool import WorkerPool

_LAYERS = 7
_BASELINE = "no rule"


class OwnExchange(gosgd.UpdateRule):
    """The default exchange written out. Unlike an inherited hook, it gets a copy of the weights."""

    def exchange(self, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        return mix(weights)


class OwnHooks(OwnExchange):
    """Both default hooks written out."""

    def gradient(self, gradient: Tensor, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        return gradient


RULES = {_BASELINE: None} | {
    rule.__name__: rule for rule in (gosgd.UpdateRule, OwnExchange, OwnHooks, gosgd.ChocoSign, gosgd.ChocoTopK)
}


class Worker:
    """A process with one MLP for each rule, which exchanges on a ring after every step."""

    def __init__(self, rank: int, width: int, batch_size: int) -> None:
        self._rank = rank
        self._inputs = torch.randn(batch_size, width)
        self._trainings: dict[str, tuple[nn.Module, torch.optim.SGD, gosgd.Exchange]] = {}

    def build(self, name: str, directory: ShmDirectory) -> None:
        width = self._inputs.shape[1]
        model = nn.Sequential(*(layer for _ in range(_LAYERS) for layer in (nn.Linear(width, width), nn.ReLU())))
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        job = gosgd.Job(self._rank, directory.founders, self._rank, directory, supervised=True)
        exchange = gosgd.attach(model, optimizer, method="matrix", job=job, schedule="ring", rule=RULES[name])
        exchange.snapshots.publish_regularly(False)
        self._trainings[name] = model, optimizer, exchange

    def peak_copies(self, name: str) -> float:
        """Return the peak of the memory that the first steps allocate for tensors, in copies of the weights."""
        with torch.profiler.profile(profile_memory=True) as profile:
            self.step(name)
            self.step(name)
        events = [event for event in profile.profiler.kineto_results.events() if event.name() == "[memory]"]
        changes = [event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())]
        return float(torch.tensor(changes).cumsum(0).max()) / self._trainings[name][2].flat.vector.nbytes

    def step(self, name: str) -> tuple[float, float]:
        """Take a step. Return its CPU seconds in all threads, and the bytes that the exchange reports for it."""
        model, optimizer, exchange = self._trainings[name]
        sent = exchange.stats()["sent_bytes"] or 0
        began = time.process_time()
        optimizer.zero_grad()
        model(self._inputs).square().mean().backward()
        optimizer.step()
        return time.process_time() - began, (exchange.stats()["sent_bytes"] or 0) - sent

    def close(self) -> None:
        for _, _, exchange in self._trainings.values():
            exchange.close()


def loopback_bytes() -> int:
    """Return the bytes that the loopback interface has transmitted."""
    rows = [line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()]
    return next(int(row[9]) for row in rows if row[0] == "lo")


def measure(workers: int, width: int, batch_size: int, rounds: int) -> dict[str, dict[str, Any]]:
    """Return the measurements of each rule. The rules take turns, with one step in each round."""
    directories = {name: ShmDirectory.create(workers, workers) for name in RULES}
    found: dict[str, dict[str, Any]] = {}
    try:
        with WorkerPool(workers, Worker, width, batch_size) as pool:
            for name, directory in directories.items():
                pool.call("build", name, directory)
                found[name] = {"copies": max(pool.call("peak_copies", name)), "cpu_s": [], "reported": 0, "counted": 0}
            for _ in range(rounds):
                for name, of_rule in found.items():
                    before = loopback_bytes()
                    seconds, sent = zip(*pool.call("step", name), strict=True)
                    of_rule["counted"] += loopback_bytes() - before
                    of_rule["reported"] += sum(sent)
                    of_rule["cpu_s"].append(sum(seconds) / workers)
            pool.call("close")
    finally:
        for directory in directories.values():
            directory.remove()
    return found


def main(arguments: list[str] | None = None) -> None:
    """Measure and print the table."""
    parser = command_line.parser("speed.update_rules", __doc__)
    parser.add_argument("--width", type=command_line.COUNT, default=1000, help=f"of the {_LAYERS} layers")
    parser.add_argument("--batch-size", type=command_line.COUNT, default=128, help="of a worker")
    parser.add_argument("--workers", type=command_line.whole(2), default=2, help="on the ring")
    parser.add_argument("--rounds", type=command_line.COUNT, default=15, help="steps with each rule")
    given, machine = command_line.begin(parser, arguments, width=16, rounds=2)

    found = measure(given.workers, given.width, given.batch_size, given.rounds)
    baseline = found[_BASELINE]
    rows = [["rule", "CPU ms", "relative", "extra copies", "sent_bytes per step", "interface / sent_bytes"]]
    for name, of_rule in found.items():
        ratio = report.spread(ours / plain for ours, plain in zip(of_rule["cpu_s"], baseline["cpu_s"], strict=True))
        rows.append(
            [
                name,
                report.spread(of_rule["cpu_s"]).text(scale=1e3),
                ratio.text(),
                f"{of_rule['copies'] - baseline['copies']:.1f}",
                f"{of_rule['reported'] / given.rounds / given.workers:,.0f}",
                f"{of_rule['counted'] / of_rule['reported']:.3f}",
            ]
        )
    print(report.table(rows[0], rows[1:]))
    report.finish(given, machine, found)


if __name__ == "__main__":
    report.run(main)
