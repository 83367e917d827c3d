"""Simulated GPU descriptions from torch and the driver."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch

from gosgd.gossip.devices.device_assignment import find_accelerators


class Gpu(NamedTuple):
    """Name and compute capability."""

    name: str
    capability: tuple[int, int]


H200 = Gpu("NVIDIA H200", (9, 0))
RTX = Gpu("NVIDIA GeForce RTX 4090", (8, 9))
K80 = Gpu("Tesla K80", (3, 7))

OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 11040)"
NO_FABRIC_MANAGER = "Error 802: system not yet initialized"
MESSAGES = {
    OLD_DRIVER: f"{OLD_DRIVER}. Please update your GPU driver by downloading and installing a new version.",
    NO_FABRIC_MANAGER: "Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions before calling"
    f" NumCudaDevices() that might have already set an error? {NO_FABRIC_MANAGER}",
}
"""Error messages of torch, by their relevant part."""


def simulate(patch: pytest.MonkeyPatch, gpus: Sequence[Gpu], error: str = "") -> None:
    """Make torch report these GPUs until the patch is undone.

    Args:
        patch: monkeypatch fixture.
        gpus: GPUs in the order of NVML.
        error: error of the CUDA initialisation, one of MESSAGES.
    """

    def initialise() -> None:
        if error:
            raise RuntimeError(f"{MESSAGES[error]}\n(Triggered internally at CUDAFunctions.cpp:109.)")

    def properties(device: int | torch.device) -> SimpleNamespace:
        index = device if isinstance(device, int) else device.index or 0
        name, (major, minor) = gpus[index]
        return SimpleNamespace(name=name, major=major, minor=minor, uuid=f"GPU-{index}")

    there = torch.device("cuda") if gpus else None
    patch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: there)
    patch.setattr(torch.accelerator, "device_count", lambda: len(gpus))
    patch.setattr(torch.cuda, "init", initialise)
    patch.setattr(torch.cuda, "get_device_properties", properties)
    patch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_80", "sm_86", "sm_90", "sm_120", "compute_120"])
    find_accelerators.cache_clear()
