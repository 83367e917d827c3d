"""`balanced_sync` on the GPUs of a host: its step time beside `fully_sync`, and its weights after a worker is killed.

Worker r uses GPU r mod n. So the sums go through NCCL if there are as many GPUs as workers, and otherwise through gloo.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.training_loops import CLASSES, NETWORKS
from benchmarks.gpu.timing import seconds_per_call
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync, Part
from gosgd.gossip.runtime.job import Job
from gosgd.launch.errors import RunFailedError
from gosgd.launch.worker_pool import WorkerPool

_BATCHES = 4
_WARM_UP = 5
_STEPS, _KILLED_IN = 8, 4
_TOLERANCE = 1e-9
"""Of the comparison in float64, relative to the distance that the weights move. A lost sample exceeds it by far."""


class Training:
    """A model, and whole batches that are the same in every process."""

    def __init__(self, network: str, samples: int, device: torch.device, dtype: torch.dtype) -> None:
        self.model = NETWORKS[network].build().to(device, dtype)
        for module in self.model.modules():
            if isinstance(module, nn.Dropout):
                module.p = 0.0  # its random numbers would depend on the split
        self.module: nn.Module = self.model
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3, momentum=0.9, fused=True)
        self.samples = samples
        generator = torch.Generator().manual_seed(0)
        self._x = torch.randn(_BATCHES, samples, *NETWORKS[network].shape, generator=generator).to(device, dtype)
        self._y = torch.randint(CLASSES, (_BATCHES, samples), generator=generator).to(device)

    def backward(self, part: Part) -> None:
        index = part.step % _BATCHES, part.samples
        torch.autograd.backward(functional.cross_entropy(self.module(self._x[index]), self._y[index]) * part.fraction)

    def step(self, part: Part) -> None:
        """Make a step with one pass."""
        self.optimizer.zero_grad()
        self.backward(part)
        self.optimizer.step()

    def attach(self, job: Job) -> BalancedSync:
        return cast(BalancedSync, gosgd.attach(self.model, self.optimizer, method="balanced_sync", job=job))

    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()


class Worker:
    """A process in three jobs: two are timed in turns, and in the third one worker 0 is killed."""

    def __init__(
        self, index: int, first: int, workers: int, network: str, kind: str, batch: int, places: Sequence[ShmDirectory]
    ) -> None:
        self._rank = rank = first + index
        self._device = torch.device("cpu") if kind == "cpu" else torch.device(kind, rank % torch.cuda.device_count())
        if kind != "cpu":
            torch.accelerator.set_device_index(self._device)
        self._jobs = [Job(rank, workers, rank, place, supervised=True) for place in places]
        self._own = slice(rank * batch, (rank + 1) * batch)
        self._training: Callable[[torch.dtype], Training] = partial(Training, network, workers * batch, self._device)

    def step_times(self, rounds: int, steps: int) -> dict[str, Any]:
        """Return the seconds of a step for each method and round, and the library that has carried the sums."""
        ddp, balanced = self._training(torch.float32), self._training(torch.float32)
        fully_sync = gosgd.attach(ddp.model, ddp.optimizer, method="fully_sync", job=self._jobs[0])
        ddp.module = fully_sync.wrap(ddp.model)
        exchange = balanced.attach(self._jobs[1])

        def divided_step() -> None:
            exchange.compute_gradient(balanced.backward, balanced.samples)
            balanced.optimizer.step()

        loops = {"fully_sync": lambda: ddp.step(Part(fully_sync.steps, self._own, 1.0)), "balanced_sync": divided_step}
        for step in loops.values():
            seconds_per_call(step, _WARM_UP, self._device)
        times = [
            {name: seconds_per_call(step, steps, self._device) for name, step in loops.items()} for _ in range(rounds)
        ]
        group = exchange._membership.group
        library = "NCCL" if group is not None and group.nccl is not None else "gloo"
        exchange.close()
        fully_sync.close()
        return {"library": library, "step_s": {name: [one[name] for one in times] for name in loops}}

    def with_kill(self) -> dict[str, Any]:
        """Return the distance from the weights of one process, and the time of the step in which worker 0 dies."""
        training, alone = self._training(torch.float64), self._training(torch.float64)
        exchange = training.attach(self._jobs[2])

        def backward(part: Part) -> None:
            if self._rank == 0 and part.step >= _KILLED_IN:
                os.kill(os.getpid(), signal.SIGKILL)
            training.backward(part)

        seconds = []
        for _ in range(_STEPS):
            began = time.perf_counter()
            exchange.compute_gradient(backward, training.samples)
            training.optimizer.step()
            seconds.append(time.perf_counter() - began)
        initial = alone.weights()
        for step in range(_STEPS):
            alone.step(Part(step, slice(None), 1.0))
        distance = float((training.weights() - alone.weights()).norm() / (alone.weights() - initial).norm())
        survivors = exchange.stats()["workers"]
        exchange.close()
        return {"distance": distance, "survivors": survivors, "longest_step_s": max(seconds[_KILLED_IN:])}


def measure(device: torch.device, network: str, workers: int, batch: int, rounds: int, steps: int) -> dict[str, Any]:
    """Time both methods, and compare the weights after a kill with those of one process.

    Raises:
        RunFailedError: they differ.
    """
    with job_directories(3, workers) as places:
        arguments = workers, network, device.type, batch, places
        with (
            ThreadPoolExecutor() as threads,
            WorkerPool(1, Worker, 0, *arguments) as victim,
            WorkerPool(workers - 1, Worker, 1, *arguments) as others,
        ):
            timed = threads.submit(victim.call, "step_times", rounds, steps)
            others.call("step_times", rounds, steps)
            found: dict[str, Any] = {"model": network, "workers": workers, "batch": batch, **timed.result()[0]}
            killed = threads.submit(victim.call, "with_kill")
            found["after_kill"] = others.call("with_kill")
            with contextlib.suppress(RunFailedError):
                killed.result()
    if not all(one["distance"] < _TOLERANCE and one["survivors"] == workers - 1 for one in found["after_kill"]):
        raise RunFailedError(f"got {found['after_kill']}, expected one death and distances below {_TOLERANCE}")
    return found


def show(found: dict[str, Any]) -> None:
    """Print the results of a model."""
    print(f"\n{found['model']}: {found['workers']} workers, batch {found['batch']} each, sums by {found['library']}")
    rows = []
    for method, times in found["step_s"].items():
        ratio = spread(own / ddp for own, ddp in zip(times, found["step_s"]["fully_sync"], strict=True))
        rows.append([method, spread(times).text(3, 1e3), ratio.text(3)])
    print(report.table(["method", "step ms", "over fully_sync"], rows))
    distance, seconds = (max(one[name] for one in found["after_kill"]) for name in ("distance", "longest_step_s"))
    print(f"with a kill: distance from one process {distance:.1e} of its movement, longest step {seconds:.3f} s")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("gpu.balanced", __doc__)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--model", choices=("200k", "7m", "25m"), default="7m")
    parser.add_argument("--batch", type=command_line.COUNT, default=512, help="batch size of each worker")
    parser.add_argument("--rounds", type=command_line.COUNT, default=3)
    parser.add_argument("--steps", type=command_line.COUNT, default=10, help="steps per round")
    given, machine = command_line.begin(parser, arguments, model="200k", batch=8, rounds=2, steps=3)
    gpus = torch.cuda.device_count() if given.device == "cuda" else 0
    workers = gpus if gpus > 1 else 3  # three, so that the survivors still need a connection
    found = measure(torch.device(given.device), given.model, workers, given.batch, given.rounds, given.steps)
    show(found)
    report.finish(given, machine, found)


if __name__ == "__main__":
    report.run(main)
