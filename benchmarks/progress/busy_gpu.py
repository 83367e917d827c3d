"""Gossip with the timing of a busy GPU, for any job of `gosgd train` on a CPU."""

from __future__ import annotations

import random
from typing import Any

from pydantic import Field
from torch import nn

from benchmarks.common.simulated_gpu import BUSES, SimulatedGpu
from gosgd import GoSGD
from gosgd.gossip.methods.gosgd.options import GoSGDConfig

_JITTER = 0.03


class BusyGpuConfig(GoSGDConfig):
    """Options of `gosgd`, and of the simulated GPU.

    Attributes:
        kernels_s: time that the GPU needs for a forward and a backward pass. The host runs ahead only if the processor
            computes them in less.
    """

    kernels_s: float = Field(default=1.0, gt=0)


class GossipOnBusyGpu(GoSGD):
    """A job selects it with `exchange.method=benchmarks.progress.busy_gpu:GossipOnBusyGpu`."""

    Options = BusyGpuConfig
    options: BusyGpuConfig

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._gpu = SimulatedGpu(BUSES["pcie"])
        with self._gpu.in_use():
            super().__init__(*arguments, **options)
        self._jitter = random.Random(repr((self.seed, self.me)))
        self._hooks.append(self._model.register_forward_pre_hook(self._launch))

    def _launch(self, model: nn.Module, inputs: Any) -> None:
        if model.training:
            self._gpu.launch(self.options.kernels_s * self._jitter.uniform(1 - _JITTER, 1 + _JITTER))
