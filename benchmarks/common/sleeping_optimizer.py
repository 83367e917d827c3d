"""SGD whose step takes a fixed time, so that workers do not profit from idle processors."""

import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch


class SleepingSGD(torch.optim.SGD):
    """SGD that sleeps after each step.

    A job selects it with `optimizer: {name: 'benchmarks.common.sleeping_optimizer:SleepingSGD', sleep_s: 0.1}`.

    Args:
        params: parameters to optimize.
        lr: learning rate.
        sleep_s: seconds a step sleeps; a list has one value for each worker.
    """

    def __init__(self, params: Iterable[Any], lr: float = 0.05, sleep_s: float | Sequence[float] = 0.1) -> None:
        super().__init__(params, lr=lr)
        self._sleep_s = sleep_s if isinstance(sleep_s, float | int) else sleep_s[int(os.environ.get("RANK", 0))]

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Make one step and sleep."""
        loss: float | None = super().step(closure)
        if self._sleep_s:
            time.sleep(self._sleep_s)
        return loss
