"""An optimizer for asynchronous jobs whose steps take the simulated times, however long the CPU works on them."""

import os
import time

import torch

from benchmarks.simulation.fidelity import PacedSGD


class ExactStepSGD(PacedSGD):
    """Sleeps only for what is left of each step's time."""

    _step_end = 0.0

    def zero_grad(self, set_to_none: bool = True) -> None:
        torch.optim.SGD.zero_grad(self, set_to_none)
        now = time.monotonic()
        self._step_end = max(now, self._step_end + self._times.of(int(os.environ["RANK"]), self._steps))
        time.sleep(self._step_end - now)
        self._steps += 1
