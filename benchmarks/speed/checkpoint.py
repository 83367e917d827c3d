"""Time to save a checkpoint, beside hashing its tensors and beside writing them with safetensors and fsync.

With --job-seconds, it instead measures what the automatic checkpoints cost a job of two PerSyn workers with AdamW.
"""

import hashlib
import json
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor

import gosgd
from benchmarks.common import command_line, report, train_command
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata
from gosgd.trainers.checkpoints.selection import Checkpoints

_STEP_S = 0.25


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


def loop(worker: gosgd.Worker, megabytes: int) -> None:
    """Sleep in each step, as if a GPU computed it, and note when each checkpoint appears."""
    model = torch.nn.ParameterList(part.clone() for part in torch.rand(100, megabytes * 10**6 // 400))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()  # creates its state; later steps have no gradients
    optimizer.zero_grad()
    worker.attach(model, optimizer)
    saved_at: dict[str, float] = {}
    start_time = other_threads_s = 0.0
    for step in worker.steps():
        if step == 0:
            start_time, other_threads_s = time.time(), time.process_time() - time.thread_time()
        optimizer.step()
        time.sleep(_STEP_S)
        for path in worker.run_dir.glob(f"checkpoints/worker-{worker.rank}/step-*"):
            saved_at.setdefault(path.name, time.time() - start_time)
        if step == worker.total_steps - 1 and worker.rank == 0:
            background_s = time.process_time() - time.thread_time() - other_threads_s
            (worker.run_dir / "saves.json").write_text(json.dumps([[*saved_at.values()], background_s]))


def _measure_job(megabytes: int, seconds: float, parent: str | None) -> dict[str, Any]:
    steps = round(seconds / _STEP_S)
    settings = {
        "name": "checkpoints",
        "loop": {"name": "benchmarks.speed.checkpoint:loop", "megabytes": megabytes},
        "exchange": {"method": "persyn", "tau": steps},
        "train": {"steps": steps},
        "run": {"tensorboard": False},
    }
    with tempfile.TemporaryDirectory(prefix="gosgd-checkpoint-", dir=parent) as folder:
        run = Path(folder, "run")
        times = train_command.train(settings, 2, run)["time_breakdown"][0]
        saved_at, background_s = json.loads((run / "saves.json").read_text())
        disk_bytes = sum(path.stat().st_size for path in run.glob("checkpoints/worker-0/*"))
    total_s = sum(value for name, value in times.items() if name != "rank")
    return {
        "training, s": total_s,
        "checkpoints complete at, s": [round(second, 1) for second in saved_at],
        "pauses, s": times["checkpoint"],
        "pauses, % of the time": 100 * times["checkpoint"] / total_s,
        "CPU time of all background threads, s": background_s,
        "disk per worker, MB": disk_bytes / 1e6,
    }


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.checkpoint", __doc__)
    parser.add_argument("--megabytes", type=int, default=2000, help="of the checkpoint, or of the model in a job")
    parser.add_argument("--job-seconds", type=float, help="duration of the job")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--folder", help="where to write (default: the temporary folder)")
    given, found = command_line.begin(parser, arguments, megabytes=4, repeats=2)
    if given.job_seconds:
        costs = _measure_job(given.megabytes, given.job_seconds, given.folder)
        print(*(f"{name}: {value}" for name, value in costs.items()), sep="\n")
        report.finish(given, found, costs)
        return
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
