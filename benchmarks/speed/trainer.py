"""Step time of the trainer compared with a hand-written loop, for the 200K CNN at batch size 16, in one process.

Both train their own model on the same random images with the shape of CIFAR and take turns. The hand-written loop only
indexes a tensor, runs forward and backward, and steps the fused optimizer.
"""

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.training_loops import BATCH_SIZE, CLASSES, NETWORKS
from benchmarks.other_libraries.worker import timed
from gosgd.gossip.runtime.job import Job
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.augmentation import Augment
from gosgd.trainers.data.base import Batches, ImageConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.trainers.run_files.loggers import Metrics
from gosgd.trainers.solo import SoloTrainer

SAMPLES = 4096
LOG_EVERY = 50
_LEARNING_RATE = 1e-3


def images(side: int, samples: int = SAMPLES) -> TensorSource:
    """Random 8-bit images [N, 3, side, side] with random classes."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randint(256, (samples, 3, side, side), dtype=torch.uint8, generator=generator)
    return TensorSource(x, torch.randint(CLASSES, (samples,), generator=generator))


def batches(source: TensorSource, batch_size: int, device: str = "cpu", augment: Augment | None = None) -> Batches:
    """Batches of these images from the data pipeline of the trainer."""
    config = ImageConfig(batch_size=batch_size, augment=augment or Augment())
    data = MapStyleData(RawData(source, source, CLASSES), config).to(device)
    return data.batches(rank=0, world_size=1, seed=0)


class PlainLoop:
    """Minimal hand-written training loop."""

    def __init__(self, model: nn.Module, source: TensorSource, batch_size: int) -> None:
        device = next(model.parameters()).device
        self.x = source.x.to(device).float().div_(255).sub_(0.5)
        self.y = source.labels.to(device)
        self.model = model
        self.batch_size = batch_size
        self.optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE, fused=True)
        self.order = torch.empty(0, dtype=torch.long)
        self.at = 0

    def batch(self) -> tuple[Tensor, Tensor]:
        """Next batch in random order."""
        if self.at + self.batch_size > len(self.order):
            self.order = torch.randperm(len(self.y), device=self.y.device)
            self.at = 0
        here = self.order[self.at : self.at + self.batch_size]
        self.at += self.batch_size
        return self.x[here], self.y[here]

    def loss(self) -> Tensor:
        """Forward pass of the next batch."""
        x, y = self.batch()
        return functional.cross_entropy(self.model(x), y)

    def step(self) -> None:
        """Make one training step."""
        self.optimizer.zero_grad(set_to_none=True)
        torch.autograd.backward(self.loss())
        self.optimizer.step()


class TrainerLoop:
    """Step of the trainer with the method `none`, as in a worker; `train` are options of the training."""

    def __init__(self, job: Job, name: str, model: nn.Module, stream: Batches, **train: Any) -> None:
        run = RunConfig.model_validate(
            {
                "name": "benchmark",
                "data": {"name": "digits"},
                "model": {"name": name},
                "optimizer": {"name": "sgd", "lr": _LEARNING_RATE},
                "exchange": {"method": "none"},
                "train": {"steps": 1_000_000, **train},
            }
        )
        self.exchange = gosgd.build("none", model, job=job)
        self.exchange.start()
        self.local = SoloTrainer(run, model, stream, next(model.parameters()).device)

    def step(self) -> None:
        """Make one training step."""
        self.local.step_at(self.exchange.steps)
        self.exchange.step()

    def log(self, metrics: Metrics) -> None:
        """Write a line of metrics."""
        metrics.write(self.exchange.steps, {**self.local.state.figures(), "exchange": self.exchange.stats()})


def measure(rounds: int, steps: int) -> dict[str, Any]:
    """Measure both loops in turns, and the parts of the trainer separately; seconds per step for each round."""
    with job_directories(1, 1) as (place,), tempfile.TemporaryDirectory() as folder:
        build, job = NETWORKS["200k"].build, Job(0, 1, 0, place, supervised=True)
        hand = PlainLoop(build(), images(28), BATCH_SIZE)
        trained = TrainerLoop(job, "cnn", build(), batches(images(28), BATCH_SIZE))
        metrics = Metrics(Path(folder) / "metrics.jsonl")
        moving = batches(images(32), BATCH_SIZE, augment=Augment(crop=28, flip=True))
        local, count = trained.local, iter(range(10**9))
        parts: dict[str, Callable[[], object]] = {
            "data, by hand": hand.batch,
            "data, trainer": lambda: next(local.batches.stream),
            "data, trainer, with crops and flips": lambda: next(moving),
            "learning rate": lambda: local.learning_rate.set(next(count)),
            "exchange none": trained.exchange.step,
            f"line of metrics, 1/{LOG_EVERY} of it": lambda: trained.log(metrics),
        }
        found: dict[str, Any] = {"hand_s": [], "trainer_s": [], "parts_s": {name: [] for name in parts}}
        loops = {"hand_s": hand.step, "trainer_s": trained.step}
        for loop in loops.values():
            timed(loop, 20)
        for turn in range(rounds):
            for name in list(loops) if turn % 2 else list(loops)[::-1]:
                found[name].append(timed(loops[name], steps))
            for name, part in parts.items():
                share = LOG_EVERY if name.startswith("line") else 1
                found["parts_s"][name].append(timed(part, steps) / share)
        metrics.close()
        trained.exchange.close()
    return found


def show(found: dict[str, Any]) -> None:
    """Print the results."""
    hand, ours = spread(found["hand_s"]), spread(found["trainer_s"])
    ratio = spread(mine / theirs for mine, theirs in zip(found["trainer_s"], found["hand_s"], strict=True))
    parts = {name: spread(values) for name, values in found["parts_s"].items()}
    extra = spread(mine - theirs for mine, theirs in zip(found["trainer_s"], found["hand_s"], strict=True)).median
    known = parts["data, trainer"].median - parts["data, by hand"].median
    known += parts["learning rate"].median + parts["exchange none"].median
    rows = [
        ["by hand", hand.text(0, 1e6), f"{BATCH_SIZE / hand.median:.0f}", "1.000"],
        ["trainer", ours.text(0, 1e6), f"{BATCH_SIZE / ours.median:.0f}", ratio.text(3)],
    ]
    print(f"\n200k: {NETWORKS['200k'].described}, batch {BATCH_SIZE}, one process, SGD with the fused kernel")
    print(report.table(["loop", "us per step", "samples/s", "relative to by hand"], rows))
    print("\nContributions to the difference, each part measured separately:")
    shares = [
        *((name, part.median) for name, part in parts.items()),
        ("trainer less by hand", extra),
        ("  of it metrics, loss and the rest", extra - known),
    ]
    table = [[name, f"{value * 1e6:.1f}", f"{value / hand.median:.2%}"] for name, value in shares]
    print(report.table(["part", "us per step", "of the step by hand"], table))
    print()


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.trainer", __doc__)
    parser.add_argument("--rounds", type=command_line.COUNT, default=40)
    parser.add_argument("--steps", type=command_line.COUNT, default=50, help="steps per round of each loop")
    given, found = command_line.begin(parser, arguments, rounds=3, steps=10)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        results = measure(given.rounds, given.steps)
    finally:
        torch.set_num_threads(threads)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
