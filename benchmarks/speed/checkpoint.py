"""Time to save a checkpoint, beside hashing its tensors and beside writing them with safetensors and fsync."""

from __future__ import annotations

import hashlib
import os
import statistics
import tempfile
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

from benchmarks.common import command_line, report
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata
from gosgd.trainers.checkpoints.selection import Checkpoints


def _hash(tensors: dict[str, Tensor], folder: Path) -> None:
    digest = hashlib.sha256()
    for tensor in tensors.values():
        digest.update(tensor.numpy().data)


def _write(tensors: dict[str, Tensor], folder: Path) -> None:
    save_file(tensors, folder / "plain")
    with (folder / "plain").open("rb") as file:
        os.fsync(file.fileno())


def _save(tensors: dict[str, Tensor], folder: Path) -> None:
    metadata = CheckpointMetadata(1, 0, 1, 0, 0, "gosgd", "adamw", 0, len(tensors["vector"]), {})
    if not Checkpoints(folder, rank=0).save(metadata, tensors):
        raise OSError(f"cannot write to {folder}")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.checkpoint", __doc__)
    parser.add_argument("--megabytes", type=int, default=2000)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--folder", help="where to write (default: the temporary folder)")
    given, found = command_line.begin(parser, arguments, megabytes=4, repeats=2)
    vector, *moments = torch.rand(3, given.megabytes * 10**6 // 12)
    tensors = {"vector": vector.clone()}
    for number, moment in enumerate(moments):  # as with Adam and 100 layers
        tensors |= {f"{number}.{layer}": part.clone() for layer, part in enumerate(moment.chunk(100))}
    ways = {"SHA-256": _hash, "safetensors and fsync": _write, "checkpoint": _save}
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(given.repeats):
        for name, way in ways.items():
            with tempfile.TemporaryDirectory(prefix="gosgd-checkpoint-", dir=given.folder) as folder:
                start = time.perf_counter()
                way(tensors, Path(folder))
                seconds[name].append(time.perf_counter() - start)
    ratios = [saved / max(hashed, written) for hashed, written, saved in zip(*seconds.values(), strict=True)]
    results = {f"{name}, s": values for name, values in seconds.items()} | {"ratio to the slower baseline": ratios}
    lines = [[name, *(f"{of(values):.2f}" for of in (statistics.mean, min, max))] for name, values in results.items()]
    print(report.table(["", "mean", "min", "max"], lines))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
