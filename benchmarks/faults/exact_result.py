"""Distance of `balanced_sync` from the weights of one process, after random kills, stops, joins and partitions.

A perceptron trains on the digits with AdamW and clipping. It computes in float64, so that one lost or repeated sample
stands out from the rounding. One worker with its own batches shows what a wrong result looks like.
"""

import contextlib
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.joining_hosts import HostCommand, StepRecord, joinable_job
from benchmarks.common.train_command import Settings
from gosgd.utils.errors import UserError

_WORKERS, _BATCH = 4, 8
_SILENCE_S = 2.0
_PACED_STEP_S, _HELD_STEP_S = 0.15, 1.5
"""Duration of a step during the faults, and while a host starts."""
_STEPS_PER_FAULT = 30


class Perceptron(nn.Sequential):
    """A perceptron in float64."""

    def __init__(self, shape: tuple[int, ...], classes: int) -> None:
        super().__init__(nn.Flatten(), nn.Linear(torch.Size(shape).numel(), 64), nn.Tanh(), nn.Linear(64, classes))
        self.double()

    def forward(self, inputs: Tensor) -> Any:
        return super().forward(inputs.double())  # type: ignore[no-untyped-call]


class PacedAdamW(torch.optim.AdamW):
    """AdamW that records its steps, and sleeps as the file `paced` says, so that the job outlasts the faults."""

    def __init__(self, params: Iterable[Tensor], lr: float, paced: str) -> None:
        super().__init__(params, lr)
        self._paced = Path(paced)
        self._record = StepRecord()

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss = super().step(closure)
        self._record.add()
        with contextlib.suppress(FileNotFoundError):
            time.sleep(float(self._paced.read_text() or 0))
        return loss


def settings(steps: int, paced: Path) -> Settings:
    """Return the job."""
    return {
        "name": "exact",
        "data": {"name": "digits", "batch_size": _BATCH},
        "model": {"name": f"{__spec__.name}:Perceptron"},
        "optimizer": {"name": f"{__spec__.name}:PacedAdamW", "lr": 3e-4, "paced": str(paced)},
        "exchange": {"method": "balanced_sync", "silence_s": _SILENCE_S},
        "train": {"steps": steps, "sampling": "independent", "clip": 1.0},
        "run": {"workers": _WORKERS, "eval_every": 0, "checkpoint_every": 200, "restarts": 1000, "tensorboard": False},
    }


def train(job: Settings, folder: Path, *arguments: str) -> HostCommand:
    """Start a job on this host."""
    folder.mkdir()
    (folder / "job.yaml").write_text(json.dumps(job))
    return HostCommand([sys.executable, "-m", "gosgd", "train", str(folder / "job.yaml"), *arguments], folder, {})


def final_weights(host: HostCommand) -> Tensor:
    """Wait for the end of a job, and return its model as one vector."""
    host.wait()
    return torch.cat([one.flatten() for one in load_file(host.directory.final / "model.safetensors").values()])


def one_process(job: Settings, folder: Path, batch_size: int) -> Tensor:
    """Return the weights of one worker without an exchange."""
    return final_weights(train(job, folder, "exchange={method: none}", "--workers=1", f"data.batch_size={batch_size}"))


class Faults:
    """Disturbs the workers of some commands at random moments."""

    def __init__(self, hosts: list[HostCommand], seed: int) -> None:
        self.hosts = hosts
        self.random = random.Random(seed)
        self.counts: Counter[str] = Counter()

    def wait_for_steps(self) -> None:
        """Wait until the job has made further steps, and for a random part of the next ones."""
        now = time.monotonic()
        self.hosts[0].wait_until(lambda: _steps_between(self.hosts, now, time.monotonic()) > _WORKERS)
        time.sleep(self.random.uniform(0, 3 * _PACED_STEP_S))

    def disturb_worker(self) -> None:
        """Kill or stop a worker that trains or is starting. Its supervisor restarts a killed one, which then joins."""
        files = [path for host in self.hosts for path in host.directory.path.glob("workers/*/pid")]
        kind = self.random.choice(["kill", "kill", "short stop", "long stop"])
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it is being restarted
            worker = int(self.random.choice(sorted(files)).read_text())
            os.kill(worker, signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
            if kind != "kill":
                time.sleep(_SILENCE_S * self.random.uniform(*((0, 1) if kind == "short stop" else (1, 2))))
                os.kill(worker, signal.SIGCONT)
            self.counts[kind] += 1


def _steps_between(hosts: Sequence[HostCommand], start: float, end: float) -> int:
    return sum(start < at < end for host in hosts for times in host.step_times().values() for at in times)


def on_one_host(job: Settings, folder: Path, paced: Path, count: int, seed: int) -> dict[str, Any]:
    """Run the job with faults of its workers."""
    paced.write_text(str(_PACED_STEP_S))
    host = train(job, folder)
    try:
        faults = Faults([host], seed)
        while faults.counts.total() < count:
            faults.wait_for_steps()
            faults.disturb_worker()
        paced.unlink()
        return {"faults": faults.counts, "weights": [final_weights(host)]}
    finally:
        host.kill()


def on_three_hosts(job: Settings, paced: Path, count: int, seed: int) -> dict[str, Any]:
    """Run the job on hosts with one, one and two workers. Each tenth fault cuts a link, and a host is lost once."""
    job = job | {"exchange": job["exchange"] | {"batch_size": _WORKERS * _BATCH}}
    with network_namespaces.network(3) as net, joinable_job(net) as joinable:

        def started(host: HostCommand) -> HostCommand:
            paced.write_text(str(_HELD_STEP_S))
            host.wait_until(host.steps)
            paced.write_text(str(_PACED_STEP_S))
            return host

        hosts = [started(joinable.listen(job, workers=1)), started(joinable.join(1)), started(joinable.join(2, 2))]
        faults = Faults(hosts, seed)
        sides_that_trained: list[int] = []
        while (done := faults.counts.total()) < count:
            faults.wait_for_steps()
            if done == count // 2:
                hosts[1].kill()
                hosts[1] = started(joinable.join(1))
                faults.counts["lost host"] += 1
            elif done % 10 == 1:
                sides_that_trained.append(_partition(net, hosts, cut=len(sides_that_trained) % 3))
                faults.counts["partition"] += 1
            else:
                faults.disturb_worker()
        paced.write_text(str(_HELD_STEP_S))
        now = time.monotonic()
        for host in hosts:  # only a host that takes part in the last step has the final model
            host.wait_until(lambda host=host: _steps_between([host], now, time.monotonic()))  # type: ignore[misc]
        paced.unlink()
        weights = [final_weights(host) for host in hosts]
    return {"faults": faults.counts, "weights": weights, "sides_that_trained": sides_that_trained}


def _partition(net: network_namespaces.Network, hosts: Sequence[HostCommand], cut: int) -> int:
    """Cut a host off for a while, and return how many of the two sides have made steps meanwhile."""
    net.cut(cut)
    began = time.monotonic() + _SILENCE_S / 2  # a step whose sum was complete may still end
    time.sleep(3 * _SILENCE_S)
    ended = time.monotonic()
    net.mend(cut)
    others = [host for number, host in enumerate(hosts) if number != cut]
    return sum(_steps_between(side, began, ended) > 0 for side in ([hosts[cut]], others))


def run(places: Sequence[str], count: int, seed: int) -> dict[str, Any]:
    """Return the faults and the largest difference of a weight from that of one process, for each place."""
    with tempfile.TemporaryDirectory() as name:
        folder, paced = Path(name), Path(name, "paced")
        job = settings(_STEPS_PER_FAULT * count + 600, paced)
        expected = one_process(job, folder / "whole", _WORKERS * _BATCH)
        results: dict[str, Any] = {}
        for place in places:
            report.progress(place)
            if place == "alone":
                results[place] = {"faults": {}, "weights": [one_process(job, folder / place, _BATCH)]}
            elif place == "one_host":
                results[place] = on_one_host(job, folder / place, paced, count, seed)
            else:
                results[place] = on_three_hosts(job, paced, count, seed)
            weights = results[place].pop("weights")
            results[place]["largest_difference"] = max(float((one - expected).abs().max()) for one in weights)
        return results


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.exact_result", __doc__)
    places = ("alone", "one_host", "three_hosts")
    parser.add_argument("--places", type=command_line.some_of(places), default=",".join(places))
    parser.add_argument("--faults", type=command_line.COUNT, default=100, help="in each run")
    parser.add_argument("--seed", type=command_line.whole(0), default=0)
    given, found = command_line.begin(parser, arguments, faults=4)
    with command_line.mistakes(parser):
        if "three_hosts" in given.places and (reason := network_namespaces.why_none()):
            raise UserError(reason)
    results = run(given.places.split(","), given.faults, given.seed)
    rows = [
        [
            place,
            ", ".join(f"{count} x {kind}" for kind, count in sorted(one["faults"].items())) or "none",
            f"{one['largest_difference']:.1e}",
            str(max(one.get("sides_that_trained") or ["-"])),
        ]
        for place, one in results.items()
    ]
    print(report.table(["run", "faults", "largest difference", "most sides that trained"], rows))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
