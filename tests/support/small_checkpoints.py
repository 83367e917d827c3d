"""Writes and finds small checkpoints."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from gosgd.trainers.checkpoints.file_format import CheckpointMetadata
from gosgd.trainers.checkpoints.selection import Checkpoints

ABOUT = CheckpointMetadata(
    step=0,
    worker=0,
    workers=3,
    incarnation=1,
    job=0,
    method="gosgd",
    optimizer="sgd",
    fingerprint=2**62 + 1,
    dimension=64,
    packages={"torch": torch.__version__},
)


def state(value: float = 0.0) -> dict[str, Any]:
    """Return the content of a small checkpoint, whose weights all equal `value`."""
    return {"vector": torch.full((64,), value)}


def save(folder: Path, worker: int, step: int, value: float | None = None, **about: Any) -> bool:
    """Save a checkpoint for one of three gossip workers. Keyword arguments override its metadata."""
    together = about.pop("together", 0)
    said = replace(ABOUT, worker=worker, step=step, **about)
    return Checkpoints(folder, worker, together).save(said, state(worker if value is None else value))


def path_of(folder: Path, worker: int, step: int) -> Path:
    """Return the path of a worker's checkpoint for a step."""
    return folder / f"worker-{worker}" / f"step-{step:09d}.safetensors"


def steps(folder: Path, worker: int) -> list[int]:
    """Return the steps for which a worker has checkpoints."""
    return sorted(int(path.stem[5:]) for path in (folder / f"worker-{worker}").iterdir())
