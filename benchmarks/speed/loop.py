"""Step time of a `loop` job relative to the built-in trainer, for the same small transformer on two workers.

Both jobs exist at once and take turns of ten steps, so that changes in the machine's speed affect them equally.
"""

import multiprocessing
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import nn
from torch.multiprocessing.spawn import start_processes
from torch.utils.data import TensorDataset

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.shared_memory import job_directories
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.workers.yaml_worker import create_worker
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

_TURN_STEPS, _WORKERS = 10, 2
_JOBS = (
    [
        f"data={{name: '{__name__}:samples'}}",
        f"model={{name: '{__name__}:network'}}",
        "optimizer={name: 'torch.optim:AdamW'}",
    ],
    ["data=null", "model=null", "optimizer=null", f"loop.name={__name__}:loop"],
)
_BARRIER = multiprocessing.get_context("fork").Barrier(2 * _WORKERS)
_seconds: list[tuple[float, float]] = []


def samples() -> TensorDataset:
    return TensorDataset(torch.randn(500, 16, 64), torch.arange(500) % 10)


def network() -> nn.Module:
    blocks = [nn.TransformerEncoderLayer(64, 4, 256, 0.0, batch_first=True) for _ in range(2)]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(16 * 64, 10))


def loop(worker: gosgd.Worker) -> None:
    model, batches = network(), worker.batches(samples())
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
    model = worker.attach(model, optimizer, schedulers=[scheduler])
    for _ in _in_turns(worker.steps(), is_second=True):
        inputs, labels = next(batches)
        optimizer.zero_grad()
        outputs = model(inputs)
        loss = nn.functional.cross_entropy(outputs, labels)
        torch.autograd.backward(loss)
        optimizer.step()
        worker.log(loss=loss, accuracy=(outputs.argmax(1) == labels).float().mean())


def _in_turns(positions: Iterator[int], is_second: bool) -> Iterator[int]:
    """Pause while the other job runs, and record the wall-clock and CPU seconds of each turn."""
    if is_second:
        _BARRIER.wait()
    wall = cpu = 0.0
    for position in positions:
        if position % _TURN_STEPS == 0:
            _seconds.append((time.perf_counter() - wall, time.process_time() - cpu))
            _BARRIER.wait()
            _BARRIER.wait()
            wall, cpu = time.perf_counter(), time.process_time()
        yield position
    if not is_second:
        _BARRIER.wait()


def _work(index: int, jobs: list[tuple[RunConfig, RunDirectory, ShmDirectory]], seconds: torch.Tensor) -> None:
    kind, rank = divmod(index, _WORKERS)
    run, directory, place = jobs[kind]
    worker = create_worker(run, directory, Job(rank, _WORKERS, rank, place, supervised=True), resume=False)
    if run.loop is None:
        steps = worker.worker.steps
        vars(worker.worker)["steps"] = lambda: _in_turns(steps(), is_second=False)
    worker.work()
    seconds[kind, rank] = torch.tensor(_seconds[2:])  # without the start and the warm-up


def measure(method: str, pairs: int) -> torch.Tensor:
    """Return the seconds of a step, indexed by [built-in or loop, pair, wall-clock or CPU]."""
    seconds = torch.zeros(2, _WORKERS, pairs, 2)
    seconds.share_memory_()  # type: ignore[no-untyped-call, unused-ignore]
    train = f"train={{steps: {(pairs + 2) * _TURN_STEPS}, stop: each}}"
    with tempfile.TemporaryDirectory() as folder, job_directories(2, _WORKERS) as places:
        jobs = []
        for overrides, place in zip(_JOBS, places, strict=True):
            common = [train, f"exchange={{method: {method}}}", "run={device: cpu, tensorboard: false}"]
            loaded = read_run_config("digits", [*common, *overrides], _WORKERS)
            directory = RunDirectory(Path(folder, place.path.name))
            directory.prepare(loaded, _WORKERS)
            directory.release()
            jobs.append((loaded.config, directory, place))
        start_processes(_work, (jobs, seconds), 2 * _WORKERS, daemon=True, start_method="fork")  # type: ignore[no-untyped-call, unused-ignore]
    return seconds.mean(1) / _TURN_STEPS


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.loop", __doc__)
    parser.add_argument("--pairs", type=command_line.COUNT, default=100)
    given, found = command_line.begin(parser, arguments, pairs=1)
    torch.set_num_threads(1)
    results = {}
    for method in ("gosgd", "fully_sync"):
        built_in, own = measure(method, given.pairs)
        wall, cpu = (report.spread(ratios.tolist()).text() for ratios in (own / built_in).T)
        results[method] = {
            "built-in, ms": f"{1e3 * built_in[:, 0].median():.1f}",
            "loop / built-in": wall,
            "in CPU time": cpu,
        }
    print(report.table(["method", *results["gosgd"]], [[method, *row.values()] for method, row in results.items()]))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
