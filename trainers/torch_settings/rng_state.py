"""Seeding, saving and restoring the random generators of Python, NumPy and torch."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch


def seed_all(seed: int) -> None:
    """Seed all generators, including those of torch on all devices."""
    seed_cpu(seed)
    torch.manual_seed(seed)


def seed_cpu(seed: int) -> None:
    """Seed all generators except those on devices, for which torch needs a millisecond before it has used any."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    torch.default_generator.manual_seed(seed)


def remember(device: torch.device) -> Callable[[], None]:
    """Return a function that gives the generators of the host and of a device their present states back."""
    of_python, of_numpy, of_torch = random.getstate(), np.random.get_state(), torch.get_rng_state()
    of_device = None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)

    def restore() -> None:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(of_torch)
        if of_device is not None:
            torch.get_device_module(device).set_rng_state(of_device, device)

    return restore


@contextlib.contextmanager
def generators_kept() -> Iterator[None]:
    """Give the generators of the host their states back after a block that seeds them or draws numbers."""
    restore = remember(torch.device("cpu"))
    try:
        yield
    finally:
        restore()


@contextlib.contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Let a block draw the numbers of a seed, on the host and on a device, and leave no trace."""
    restore = remember(device)
    try:
        seed_cpu(seed)
        if device.type != "cpu":
            with torch.accelerator.device_index(device.index):
                torch.get_device_module(device).manual_seed(seed)
        yield
    finally:
        restore()


def comparable_states(device: torch.device) -> tuple[Any, Any]:
    """Return values that change with each draw: one for Python and NumPy, and one for torch on the CPU and a device."""
    of_numpy: Any = np.random.get_state()
    of_torch = [torch.get_rng_state()]
    if device.type != "cpu":
        of_torch.append(torch.get_device_module(device).get_rng_state(device))
    return (random.getstate(), of_numpy[1].tobytes(), of_numpy[2]), [one.numpy().tobytes() for one in of_torch]


def state_of_all(device: torch.device) -> dict[str, Any]:
    """States of all generators in types that a checkpoint can hold.

    Args:
        device: of the worker; its generator is included.
    """
    version, words, gauss = random.getstate()
    numpy_state: Any = np.random.get_state()
    kind, keys, position, has_gauss, cached = numpy_state
    return {
        "generator": torch.get_rng_state(),
        "device": device.type,
        "device_generator": torch.get_device_module(device).get_rng_state(device) if device.type != "cpu" else None,
        "python_generator": (version, torch.tensor(words), gauss),
        "numpy_generator": (kind, torch.from_numpy(keys.astype(np.int64)), position, has_gauss, cached),
    }


def restore_all(state: dict[str, Any], device: torch.device) -> None:
    """Restore the result of `state_of_all`; generators that it does not contain keep their state."""
    torch.set_rng_state(state["generator"])
    if device.type == state.get("device", "cuda") and state.get("device_generator") is not None:
        torch.get_device_module(device).set_rng_state(state["device_generator"], device)
    if "python_generator" in state:
        version, words, gauss = state["python_generator"]
        random.setstate((version, tuple(words.tolist()), gauss))
    if "numpy_generator" in state:
        kind, keys, *rest = state["numpy_generator"]
        np.random.set_state((kind, keys.numpy().astype(np.uint32), *rest))
