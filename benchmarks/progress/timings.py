"""The ways in which a training loop and its device share the time of a step."""

import time
from collections.abc import Callable
from itertools import pairwise

import torch

_HOST_PART = 0.2
"""Part of a step that the host needs to launch its kernels."""
_UPDATE_PART = 0.1
"""Part of a step that the kernels of the optimizer take."""
_CALIBRATION_CYCLES = 10**8


class CudaGpu:
    """A real or emulated GPU, whose kernels spin for a given time."""

    def __init__(self, device: torch.device) -> None:
        torch.cuda.set_device(device)
        self._kernels: list[tuple[torch.Event, torch.Event]] = []
        self._spin(_CALIBRATION_CYCLES)  # the first kernel has to be loaded
        start, end = self._spin(_CALIBRATION_CYCLES)
        self.synchronize()
        self._cycles_per_s = _CALIBRATION_CYCLES / (start.elapsed_time(end) / 1e3)

    @property
    def idle_s(self) -> float:
        """Time so far between the end of one launch and the start of the next."""
        self.synchronize()
        return sum(end.elapsed_time(start) for (_, end), (start, _) in pairwise(self._kernels)) / 1e3

    def launch(self, seconds: float) -> None:
        self._kernels.append(self._spin(int(seconds * self._cycles_per_s)))

    def _spin(self, cycles: int) -> tuple[torch.Event, torch.Event]:
        start, end = (torch.Event("cuda", enable_timing=True) for _ in range(2))
        start.record()
        torch.cuda._sleep(cycles)  # type: ignore[no-untyped-call, unused-ignore]
        end.record()
        return start, end

    def synchronize(self) -> None:
        torch.cuda.current_stream().synchronize()


def never_waits(gpu: CudaGpu, seconds: float) -> None:
    """The host launches the kernels and goes on, like `gosgd train`."""
    gpu.launch(seconds)
    time.sleep(_HOST_PART * seconds)


def waits_before_update(gpu: CudaGpu, seconds: float) -> None:
    """The host reads a result before the update, like a GradScaler or a check of the gradient's norm."""
    never_waits(gpu, (1 - _UPDATE_PART) * seconds)
    gpu.synchronize()
    gpu.launch(_UPDATE_PART * seconds)


def waits_after_update(gpu: CudaGpu, seconds: float) -> None:
    """The host has read a result after the last update, like `loss.item()` at the end of the loop."""
    gpu.synchronize()
    never_waits(gpu, seconds)


CPU = "cpu"
GPU_TIMINGS: dict[str, Callable[[CudaGpu, float], None]] = {
    "waits-before": waits_before_update,
    "waits-after": waits_after_update,
    "never-waits": never_waits,
}
"""What a loop does between two updates, given the duration of a step."""
TIMINGS = (CPU, *GPU_TIMINGS)
