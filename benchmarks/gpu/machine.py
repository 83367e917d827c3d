"""Describes the GPUs, the libraries and the commit that a check runs with."""

import importlib.metadata
import os
import subprocess
from typing import Any

import torch

from benchmarks.common.train_command import ROOT


def describe(device: str, commit: str | None) -> dict[str, Any]:
    """Return what `report.machine` leaves out. What is unknown or not installed is None."""
    found: dict[str, Any] = {
        "commit": commit or _first_line("git", "describe", "--always", "--dirty", "--exclude=*"),
        **{package: _version(package) for package in ("triton", "torchft", "nixl")},
        "gpus": [],
    }
    if device == "cuda":
        gpus = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
        found |= {
            "gpus": [{"name": gpu.name, "memory_gb": round(gpu.total_memory / 1e9)} for gpu in gpus],
            "emulated": "STANDIN_GPUS" in os.environ,
            "driver": _first_line("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"),
            "cuda": torch.version.cuda,
        }
    return found


def _version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def _first_line(*command: str) -> str | None:
    try:
        output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=30, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return None
    return output.partition("\n")[0]
