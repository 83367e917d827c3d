"""Gossip with the timing of a busy GPU, for any job of `gosgd train` on a GPU or the CUDA emulator."""

import random
from typing import Any

from pydantic import Field
from torch import nn

from benchmarks.progress.timings import CudaGpu
from gosgd import GoSGD
from gosgd.gossip.methods.base import log
from gosgd.gossip.methods.gosgd.options import GoSGDConfig

_JITTER = 0.03


class BusyGpuConfig(GoSGDConfig):
    """Options of `gosgd`, and the load on the GPU.

    Attributes:
        kernels_s: GPU time that is added to each forward pass. The host runs ahead only if its step takes less.
    """

    kernels_s: float = Field(default=1.0, gt=0)


class GossipOnBusyGpu(GoSGD):
    """A job selects it with `exchange.method=benchmarks.progress.busy_gpu:GossipOnBusyGpu`."""

    Options = BusyGpuConfig
    options: BusyGpuConfig

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        if not self.flat.vector.is_cuda:
            log.warning("exchange.kernels_s has no effect on a CPU; run this job on a GPU or the CUDA emulator")
            return
        self._gpu = CudaGpu(self.flat.vector.device)
        self._jitter = random.Random(repr((self.seed, self.me)))
        self.hooks.handles.append(self.modules[0].register_forward_pre_hook(self._launch))

    def _launch(self, model: nn.Module, inputs: Any) -> None:
        if model.training:
            self._gpu.launch(self.options.kernels_s * self._jitter.uniform(1 - _JITTER, 1 + _JITTER))
