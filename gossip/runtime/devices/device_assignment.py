"""Usable accelerators of this host, and their assignment to workers."""

import functools
import os
import re
import socket
import warnings
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

import torch

from gosgd.utils.errors import UserError

_ARCH_PATTERN = re.compile(r"(sm|compute)_(\d+)(\d)[af]?")
"""An entry of torch.cuda.get_arch_list(), such as sm_90 (a binary) or compute_120 (PTX)."""


@dataclass(frozen=True)
class Accelerators:
    """Accelerators of this host, according to torch and the driver.

    Attributes:
        kind: device type, such as `cuda`.
        names: device names of the usable accelerators, by device index.
        unusable: why the remaining devices cannot be used; empty if all are usable.
    """

    kind: str = "cpu"
    names: Mapping[int, str] = field(default_factory=dict)
    unusable: str = ""

    def __str__(self) -> str:
        """Return a summary such as `2 H200 and 1 T400` or `the CPU`."""
        counts = Counter(name.removeprefix("NVIDIA ") for name in self.names.values())
        return " and ".join(f"{count} {name}" for name, count in counts.items()) or "the CPU"


@functools.cache
def find_accelerators() -> Accelerators:
    """Detect the usable accelerators. This initialises CUDA, so do not call it before forking."""
    current, count = torch.accelerator.current_accelerator(), torch.accelerator.device_count()
    if current is None or not count:
        return Accelerators()
    if current.type != "cuda":
        return Accelerators(current.type, dict.fromkeys(range(count), current.type))
    try:
        with warnings.catch_warnings():  # torch warns about unsupported GPUs, which are filtered out below
            warnings.simplefilter("ignore")
            torch.cuda.init()  # type: ignore[no-untyped-call, unused-ignore]
    except RuntimeError as error:  # the driver is too old, or error 802: the fabric manager is not running
        reason = re.search(r"Error \d+: .*", str(error)) or re.match(r".*?(?=\. |\n|$)", str(error))
        return Accelerators(unusable=f"{count} GPU{'s' * (count > 1)}: {reason and reason[0]}")
    names, unusable = {}, []
    for index in range(count):
        properties = torch.cuda.get_device_properties(index)
        if _has_kernels(properties.major, properties.minor):
            names[index] = properties.name
        else:
            unusable.append(f"{properties.name}: torch {torch.__version__} has no kernels for it")
    return Accelerators("cuda" if names else "cpu", names, "; ".join(unusable))


def _has_kernels(major: int, minor: int) -> bool:
    """Return whether torch supports a compute capability. Cubins need the same major version; PTX does not."""
    built_for = [match for name in torch.cuda.get_arch_list() if (match := _ARCH_PATTERN.fullmatch(name))]
    compatible = [arch for arch in built_for if arch[1] == "compute" or int(arch[2]) == major]
    return not built_for or any((int(arch[2]), int(arch[3])) <= (major, minor) for arch in compatible)


def require_gpu(
    setting: str = "run.device: cuda", alternative: str = "set run.device=auto to train on the CPU"
) -> None:
    """Raise `UserError` with the reason if this host has no usable GPU. This may initialise CUDA."""
    accelerators = find_accelerators()
    if accelerators.names:
        return
    if accelerators.unusable:
        reason = accelerators.unusable
    elif not torch.backends.cuda.is_built():  # type: ignore[no-untyped-call, unused-ignore]
        reason = f"torch {torch.__version__} is built without CUDA"
    elif (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        reason = f"the driver reports none for CUDA_VISIBLE_DEVICES={visible!r}"
    else:
        reason = "the driver is missing or reports none"
    raise UserError(
        f"{setting} needs a GPU, but there is no usable GPU on {socket.gethostname()} ({reason}); check the driver and"
        f" torch with gosgd doctor, or {alternative}"
    )


def assign_device(local_rank: int, workers: int, per_device: int | Literal["auto"] = "auto") -> torch.device:
    """The accelerator of a worker, or the CPU if the host has none.

    Args:
        local_rank: index among the workers of this host.
        workers: initial number of workers on this host. Workers that join later get devices round-robin.
        per_device: number of consecutive ranks that share a device; `auto` spreads them evenly.

    Raises:
        UserError: there are more workers than `per_device` allows.
    """
    accelerators = find_accelerators()
    if not accelerators.names:
        return torch.device("cpu")
    count = len(accelerators.names)
    device_index = local_rank if per_device == "auto" else local_rank // per_device
    if per_device != "auto" and device_index >= count and local_rank < workers:
        raise UserError(
            f"run.workers_per_device: got {per_device} for {workers} workers on {accelerators}, expected at least"
            f" {-(-workers // count)} or auto; or train on the CPU with run.device: cpu"
        )
    return torch.device(accelerators.kind, [*accelerators.names][device_index % count])
