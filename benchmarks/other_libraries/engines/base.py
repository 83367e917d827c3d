"""Interface between the benchmark and the engines.

A module of this package defines `build(model, context)`, and `serve(context)` if its library needs a server.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Context:
    """Settings of one worker, the same for all engines.

    Attributes:
        variant: engine within the module.
        period: steps between two exchanges, where the library has such a setting; methods with random exchanges use
            its inverse as their rate.
        folder: folder of the job, for sockets and addresses.
        server: address published by `serve`, if any.
    """

    variant: str
    rank: int
    workers: int
    batch_size: int
    learning_rate: float
    period: int
    folder: Path
    server: str = ""

    def optimizer(self, parameters: object) -> torch.optim.Optimizer:
        """The optimizer of every engine."""
        return torch.optim.SGD(parameters, lr=self.learning_rate, fused=True)  # type: ignore[arg-type]

    def process_group(self) -> None:
        """Initialise the default process group of torch.distributed."""
        meeting = f"file://{self.folder / 'rendezvous'}"
        timeout = timedelta(seconds=_TIMEOUT_S)
        dist.init_process_group("gloo", init_method=meeting, rank=self.rank, world_size=self.workers, timeout=timeout)

    def publish(self, name: str, text: str) -> None:
        """Publish a text, such as an address, to the other processes of the job."""
        half = self.folder / f"{name}.half"
        half.write_text(text)
        half.rename(self.folder / name)

    def read(self, name: str) -> str:
        """Wait for a published text and return it."""
        deadline = time.monotonic() + _TIMEOUT_S
        while not (self.folder / name).exists():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{name} was not published within {_TIMEOUT_S:.0f} s")
            time.sleep(0.01)
        return (self.folder / name).read_text()


def _no_operation() -> None:
    pass


@dataclass
class Engine:
    """Parts of a training loop: `module(x)`, backward, `optimizer.step()`, `exchange()`.

    Attributes:
        module: module to call.
        optimizer: None if the library updates the weights in the backward pass.
        exchange: called after every step.
        met: returns the number of exchanges that changed the weights of this worker.
        collective: whether all workers must make the same number of steps.
        close: leaves the job.
    """

    module: nn.Module
    optimizer: torch.optim.Optimizer | None
    exchange: Callable[[], object] = _no_operation
    met: Callable[[], int] = int
    collective: bool = False
    close: Callable[[], object] = _no_operation
