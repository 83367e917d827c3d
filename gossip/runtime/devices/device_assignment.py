"""Usable accelerators of this host, and their assignment to workers."""

from __future__ import annotations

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

_BUILT_FOR = re.compile(r"(sm|compute)_(\d+)(\d)[af]?")
"""An entry of torch.cuda.get_arch_list(), such as sm_90 (a binary) or compute_120 (PTX)."""


@dataclass(frozen=True)
class Accelerators:
    """Accelerators of this host, according to torch and the driver.

    Attributes:
        kind: device type, such as `cuda`.
        names: models of the usable accelerators, by device index.
        unusable: reason why others cannot be used; empty if all can.
    """

    kind: str = "cpu"
    names: Mapping[int, str] = field(default_factory=dict)
    unusable: str = ""

    def __str__(self) -> str:
        """Such as `2 H200 and 1 T400`, or `the CPU`."""
        counts = Counter(name.removeprefix("NVIDIA ") for name in self.names.values())
        return " and ".join(f"{count} {name}" for name, count in counts.items()) or "the CPU"


@functools.cache
def find_accelerators() -> Accelerators:
    """Ask torch and the driver, once per process. This initialises CUDA, so a process that forks must not call it."""
    current, count = torch.accelerator.current_accelerator(), torch.accelerator.device_count()
    if current is None or not count:
        return Accelerators()
    if current.type != "cuda":
        return Accelerators(current.type, dict.fromkeys(range(count), current.type))
    try:
        with warnings.catch_warnings():  # about GPUs without kernels, which are excluded below
            warnings.simplefilter("ignore")
            torch.cuda.init()  # type: ignore[no-untyped-call, unused-ignore]
    except RuntimeError as error:  # the driver is too old, or error 802: the fabric manager is not running
        reason = re.search(r"Error \d+: .*", str(error)) or re.match(r".*?(?=\. |\n|$)", str(error))
        return Accelerators(unusable=f"{count} GPU{'s' * (count > 1)}: {reason and reason[0]}")
    names, unusable = {}, []
    for index in range(count):
        about = torch.cuda.get_device_properties(index)
        if _has_kernels(about.major, about.minor):
            names[index] = about.name
        else:
            unusable.append(f"{about.name}: torch {torch.__version__} has no kernels for it")
    return Accelerators("cuda" if names else "cpu", names, "; ".join(unusable))


def _has_kernels(major: int, minor: int) -> bool:
    """Whether torch was built for a compute capability: binaries run on one major version, PTX on later ones too."""
    built_for = [match for name in torch.cuda.get_arch_list() if (match := _BUILT_FOR.fullmatch(name))]
    fitting = [one for one in built_for if one[1] == "compute" or int(one[2]) == major]
    return not built_for or any((int(one[2]), int(one[3])) <= (major, minor) for one in fitting)


def require_gpu(
    setting: str = "run.device: cuda", alternative: str = "set run.device=auto to train on the CPU"
) -> None:
    """Check that this host has a usable GPU. This initialises CUDA if the driver reports one.

    Raises:
        UserError: it has none; the message gives the reason.
    """
    found = find_accelerators()
    if found.names:
        return
    if found.unusable:
        reason = found.unusable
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


def own_device(local_rank: int, workers: int, per_device: int | Literal["auto"] = "auto") -> torch.device:
    """The accelerator of a worker, or the CPU if the host has none.

    Args:
        local_rank: index among the workers of this host.
        workers: number that this host started with; workers that join later take the devices in turn.
        per_device: number of workers with neighbouring ranks that share a device; `auto` spreads them evenly.

    Raises:
        UserError: there are more workers than `per_device` allows.
    """
    found = find_accelerators()
    if not found.names:
        return torch.device("cpu")
    count = len(found.names)
    place = local_rank if per_device == "auto" else local_rank // per_device
    if per_device != "auto" and place >= count and local_rank < workers:
        raise UserError(
            f"run.workers_per_device: got {per_device} for {workers} workers on {found}, expected at least"
            f" {-(-workers // count)} or auto; or train on the CPU with run.device: cpu"
        )
    return torch.device(found.kind, [*found.names][place % count])
