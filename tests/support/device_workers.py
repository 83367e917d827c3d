"""Workers with weights on a GPU."""

from typing import Any

import numpy as np
import support.workers
import torch
from support.workers import Worker, batch, make_model

GPU = torch.device("cuda", 0)
_CYCLES = 2_000_000
"""Duration in cycles of a kernel that makes the GPU lag behind the host, so that copies and merges complete late."""


def _late_batch(*which: Any) -> tuple[torch.Tensor, ...]:
    torch.cuda._sleep(_CYCLES)
    return tuple(part.to(GPU, non_blocking=True) for part in batch(*which))


class GpuWorker(Worker):
    """A worker on a GPU that it shares with the other workers."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        support.workers.make_model = lambda kind: make_model(kind).to(GPU)
        support.workers.batch = _late_batch
        super().__init__(*arguments, **options)

    def vector(self) -> np.ndarray:
        return self.exchange.flat.vector.double().cpu().numpy()

    def in_device_memory(self) -> bool:
        """Return whether the message buffers are in GPU memory."""
        return self.exchange.transport.describe_slots(self.exchange.flat.vector.device) == "GPU memory (verified)"


class OverlappingWorker(GpuWorker):
    """A worker whose weight copies overlap with computation until just before the next optimizer step."""

    def steps(self, count: int, lr: float, pause_s: float = 0.0) -> int:
        optimizer = torch.optim.SGD(self.model.parameters(), lr)
        self.exchange.overlap(optimizer)
        for _ in range(count):
            x, y = _late_batch(self.rank, self.exchange.steps)
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(self.wrapped(x), y).backward()
            optimizer.step()
            self.exchange.step()
        return self.exchange.steps
