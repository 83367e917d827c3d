"""Step time of the recipe `cifar10` on CPUs, relative to a plain PyTorch loop, in alternating pairs.

One worker runs the recipe unchanged. Several run PerSyn, against a loop with torch's PeriodicModelAverager; both
average every ten steps. Each process has a real worker, with its metrics, and a plain loop with the same model,
random crops, flips and fused SGD. Evaluations and checkpoints are off, and the images are random.
"""

import json
import pickle
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch._dynamo  # every optimizer imports it, which is faster before the fork
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.multiprocessing.spawn import start_processes
from torch.nn import functional

from benchmarks.common import command_line, report
from benchmarks.common.shared_memory import job_directories
from benchmarks.speed.trainer import images
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.run_data import load_run_data
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner
from gosgd.trainers.trainer import Trainer

_PERIOD, _BATCH, _CROP, _FILE_SAMPLES = 10, 16, 28, 1000


class PlainLoop:
    """A hand-written loop whose data are in memory. It keeps no metrics and has a constant learning rate."""

    def __init__(self, model: nn.Module, workers: int) -> None:
        source = images(32, 5 * _FILE_SAMPLES)
        self._windows = source.x.unfold(2, _CROP, 1).unfold(3, _CROP, 1)
        self._labels = source.labels
        self._model = model
        self._optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-4, fused=True)
        self._averager = PeriodicModelAverager(_PERIOD) if workers > 1 else None

    def _batch(self) -> tuple[Tensor, Tensor]:
        indices = torch.randint(len(self._labels), (_BATCH,))
        top, left = torch.randint(self._windows.shape[2], (2, _BATCH))
        x = self._windows[indices, :, top, left]
        x[: _BATCH // 2] = x[: _BATCH // 2].flip(-1)
        return x.float().sub_(128).div_(74), self._labels[indices]

    def step(self) -> None:
        """Take one training step."""
        x, y = self._batch()
        self._optimizer.zero_grad()
        torch.autograd.backward(functional.cross_entropy(self._model(x), y))
        self._optimizer.step()
        if self._averager is not None:
            self._averager.average_parameters(self._model.parameters())


def _write_cifar(folder: Path) -> None:
    source = images(32, 6 * _FILE_SAMPLES)
    for index, name in enumerate([*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"]):
        x, y = source[index * _FILE_SAMPLES : (index + 1) * _FILE_SAMPLES]
        (folder / name).write_bytes(pickle.dumps({b"data": x.flatten(1).numpy(), b"labels": y.tolist()}, protocol=3))


def _time(step: Callable[[], None], steps: int) -> list[float]:
    """Return the wall-clock and CPU seconds of one step, as means over the workers."""
    if dist.is_initialized():
        dist.barrier()
    wall, cpu = time.perf_counter(), time.process_time()
    for _ in range(steps):
        step()
    if dist.is_initialized():
        dist.barrier()
    seconds = torch.tensor([time.perf_counter() - wall, time.process_time() - cpu]) / steps
    if dist.is_initialized():
        dist.all_reduce(seconds.div_(dist.get_world_size()))
    return seconds.tolist()


def _work(rank: int, run: RunConfig, folder: Path, place: ShmDirectory, pairs: int, steps: int) -> None:
    job = Job(rank, run.run.workers, rank, place, supervised=True)
    runner = Runner(run, RunDirectory(folder / "run"), job)
    trainer, positions = Trainer(runner.worker, run, runner.components), runner.worker.steps()
    next(positions)

    def built_in_step() -> None:
        trainer.step()
        next(positions)

    plain = PlainLoop(build_initial_model(run, load_run_data(run), torch.device("cpu")), job.workers)
    plain.step()  # the averager begins with an average, whereas PerSyn ends a period with one
    loops = {"gosgd": built_in_step, "plain": plain.step}
    seconds: dict[str, list[list[float]]] = {name: [] for name in loops}
    for step in loops.values():
        _time(step, _PERIOD)
    for pair in range(pairs):
        for name in sorted(loops, reverse=pair % 2 == 1):
            seconds[name].append(_time(loops[name], steps))
    if rank == 0:
        (folder / "seconds.json").write_text(json.dumps(seconds))
    assert runner.loop is not None and runner.loop.services is not None
    runner.loop.services._close_files(10.0)
    runner.loop.services.exchange.close()


def measure(workers: int, pairs: int, steps: int) -> dict[str, list[list[float]]]:
    """Return the wall-clock and CPU seconds per step of each loop in each pair."""
    with tempfile.TemporaryDirectory() as name, job_directories(1, workers) as (place,):
        folder = Path(name)
        _write_cifar(folder)
        overrides = [f"data.root={folder}", "run.device=cpu", "run.eval_every=0", "run.checkpoint_every=0"]
        if workers > 1:
            overrides.append(f"exchange={{method: persyn, tau: {_PERIOD}}}")
        loaded = read_run_config("cifar10", overrides, workers)
        directory = RunDirectory(folder / "run")
        directory.prepare(loaded, workers)
        arguments = loaded.config, folder, place, pairs, steps
        start_processes(_work, arguments, workers, daemon=True, start_method="fork")  # type: ignore[no-untyped-call, unused-ignore]
        directory.release()
        return dict(json.loads((folder / "seconds.json").read_text()))


def _row(workers: int, seconds: dict[str, list[list[float]]]) -> list[str]:
    ours, plain = torch.tensor(seconds["gosgd"]), torch.tensor(seconds["plain"])
    wall, cpu = (ours.sum(0) / plain.sum(0)).tolist()
    by_pair = report.spread((ours / plain)[:, 0].tolist())
    return [str(workers), f"{1e3 * plain[:, 0].mean():.1f}", f"{wall:.3f}", by_pair.text(), f"{cpu:.3f}"]


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.step_time", __doc__)
    parser.add_argument("--workers", type=command_line.wholes(1), default="1,8", help="numbers of workers")
    parser.add_argument("--pairs", type=command_line.COUNT, default=30)
    given, found = command_line.begin(parser, arguments, workers="1,2", pairs=1)
    torch.set_num_threads(1)
    results = {}
    for workers in map(int, given.workers.split(",")):
        results[workers] = measure(workers, given.pairs, _PERIOD if workers > 1 else 3 * _PERIOD)
    header = ["workers", "plain, ms", "gosgd / plain", "median pair [quartiles]", "in CPU time"]
    print(report.table(header, [_row(*entry) for entry in results.items()]))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
