"""Seeding, saving and restoring the random generators of Python, NumPy and torch."""

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch


def seed_all(seed: int) -> None:
    """Seed the Python, NumPy and torch RNGs, including all GPU RNGs."""
    seed_cpu(seed)
    torch.manual_seed(seed)


def seed_process(seed: int, rank: int, generation: int, index: int) -> None:
    """Seed all RNGs differently for each worker, each of its restarts, and each of its processes."""
    seed_all(hash((seed, rank, generation, *[index] * (index > 0))) & 0x7FFFFFFF)


def seed_cpu(seed: int) -> None:
    """Seed only the CPU RNGs, which saves the millisecond that `torch.manual_seed` spends on uninitialized GPUs."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    torch.default_generator.manual_seed(seed)


def snapshot_rng(device: torch.device) -> Callable[[], None]:
    """Capture the CPU and `device` RNG states, and return a function that restores them."""
    python_state, numpy_state, torch_state = random.getstate(), np.random.get_state(), torch.get_rng_state()
    device_state = None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)

    def restore_rng() -> None:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
        if device_state is not None:
            torch.get_device_module(device).set_rng_state(device_state, device)

    return restore_rng


@contextlib.contextmanager
def preserve_rng_state() -> Iterator[None]:
    """Restore the Python, NumPy and torch CPU RNG states on exit."""
    restore_rng = snapshot_rng(torch.device("cpu"))
    try:
        yield
    finally:
        restore_rng()


@contextlib.contextmanager
def temporary_seed(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the CPU and `device` RNGs for the enclosed block, and restore their previous states on exit."""
    restore_rng = snapshot_rng(device)
    try:
        seed_cpu(seed)
        if device.type != "cpu":
            with torch.accelerator.device_index(device.index):
                torch.get_device_module(device).manual_seed(seed)
        yield
    finally:
        restore_rng()


def comparable_rng_states(device: torch.device) -> tuple[Any, Any]:
    """Return (Python and NumPy, torch) RNG states in a form that supports `==`, to detect random draws."""
    numpy_state: Any = np.random.get_state()
    torch_state = [torch.get_rng_state()]
    if device.type != "cpu":
        torch_state.append(torch.get_device_module(device).get_rng_state(device))
    return (random.getstate(), numpy_state[1].tobytes(), numpy_state[2]), [
        state.numpy().tobytes() for state in torch_state
    ]


def get_rng_states(device: torch.device) -> dict[str, Any]:
    """Return the CPU and `device` RNG states, using only types that a checkpoint can store."""
    version, internal_state, gauss_next = random.getstate()
    numpy_state: Any = np.random.get_state()
    algorithm, keys, position, has_gauss, cached_gauss = numpy_state
    return {
        "generator": torch.get_rng_state(),
        "device": device.type,
        "device_generator": torch.get_device_module(device).get_rng_state(device) if device.type != "cpu" else None,
        "python_generator": (version, torch.tensor(internal_state), gauss_next),
        "numpy_generator": (algorithm, torch.from_numpy(keys.astype(np.int64)), position, has_gauss, cached_gauss),
    }


def set_rng_states(state: dict[str, Any], device: torch.device) -> None:
    """Restore the result of `get_rng_states`. RNGs that are missing from `state` are left unchanged."""
    torch.set_rng_state(state["generator"])
    if device.type == state.get("device", "cuda") and state.get("device_generator") is not None:
        torch.get_device_module(device).set_rng_state(state["device_generator"], device)
    if "python_generator" in state:
        version, internal_state, gauss_next = state["python_generator"]
        random.setstate((version, tuple(internal_state.tolist()), gauss_next))
    if "numpy_generator" in state:
        algorithm, keys, *rest = state["numpy_generator"]
        np.random.set_state((algorithm, keys.numpy().astype(np.uint32), *rest))
