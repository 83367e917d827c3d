"""A user's script for DDP in four forms: an own loop, Accelerate, transformers' Trainer, and Lightning.

Each step sleeps, so that few processors can stand for unequal GPUs. Every process writes its steps to a file.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

FEATURES, CLASSES, BATCH, RATE = 20, 4, 16, 0.01
RANK = int(os.environ.get("RANK", "0"))
Sample = dict[str, Tensor]


def samples(count: int, seed: int) -> list[Sample]:
    """Return noisy points around one center for each class, with their numbers."""
    centers = torch.randn(CLASSES, FEATURES, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(CLASSES, (count,), generator=generator)
    points = centers[labels] + 2 * torch.randn(count, FEATURES, generator=generator)
    return [{"x": points[at], "labels": labels[at], "number": torch.tensor(at)} for at in range(count)]


class Classifier(nn.Module):
    """A small network. With the options of a worker, its training steps are slow and recorded."""

    def __init__(self, given: argparse.Namespace | None = None) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(FEATURES, 32), nn.ReLU(), nn.Linear(32, CLASSES))
        self.given = given
        self.steps = 0

    def forward(self, x: Tensor, labels: Tensor, number: Tensor) -> dict[str, Tensor]:
        if self.training and self.given is not None:
            self._slow_step(self.given, number)
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}

    def _slow_step(self, given: argparse.Namespace, number: Tensor) -> None:
        self.steps += 1
        killed = given.folder / "killed"
        if given.kill == RANK and self.steps == given.kill_at and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        with (given.folder / f"steps-{RANK}-{os.getpid()}.jsonl").open("a") as file:
            file.write(json.dumps({"time": time.time(), "samples": number.tolist()}) + "\n")
        time.sleep(given.step_s[RANK % len(given.step_s)])


def _schedule(optimizer: torch.optim.Optimizer, steps: float) -> torch.optim.lr_scheduler.LambdaLR:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / steps))


def own_loop(model: Classifier, data: Any, given: argparse.Namespace) -> tuple[float, bool]:
    """Train, and return the last learning rate and whether this process saves."""
    dist.init_process_group("gloo")
    trained = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0.0)
    sampler: DistributedSampler[Any] = DistributedSampler(data)
    loader = DataLoader(data, BATCH, sampler=sampler)
    scheduler = _schedule(optimizer, given.epochs * len(loader))
    for epoch in range(given.epochs):
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            trained(**batch)["loss"].backward()
            optimizer.step()
            scheduler.step()
    return optimizer.param_groups[0]["lr"], RANK == 0


def with_accelerate(model: Classifier, data: Any, given: argparse.Namespace) -> tuple[float, bool]:
    """Train, and return the last learning rate and whether this process saves."""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    optimizer = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0.0)
    loader = DataLoader(data, BATCH, shuffle=True)
    scheduler = _schedule(optimizer, given.epochs * len(loader))
    trained, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for _ in range(given.epochs):
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(trained(**batch)["loss"])
            optimizer.step()
            scheduler.step()
    return optimizer.param_groups[0]["lr"], accelerator.is_main_process


def with_transformers(model: Classifier, data: Any, given: argparse.Namespace) -> tuple[float, bool]:
    """Train, and return the last learning rate and whether this process saves."""
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        str(given.folder / "out"),
        num_train_epochs=given.epochs,
        per_device_train_batch_size=BATCH,
        learning_rate=RATE,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    trainer: Any = Trainer(model, arguments, train_dataset=data)
    trainer.train()
    return trainer.optimizer.param_groups[0]["lr"], trainer.is_world_process_zero()


def with_lightning(model: Classifier, data: Any, given: argparse.Namespace) -> tuple[float, bool]:
    """Train, and return the last learning rate and whether this process saves."""
    from lightning.pytorch import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Sample, index: int) -> Any:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), RATE, weight_decay=0.0)
            scheduler = _schedule(optimizer, self.trainer.estimated_stepping_batches)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    trainer = Trainer(
        accelerator="cpu",
        devices=len(given.step_s),
        strategy="ddp",
        max_epochs=given.epochs,
        default_root_dir=given.folder,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(data, BATCH, shuffle=True))
    return trainer.optimizers[0].param_groups[0]["lr"], trainer.is_global_zero


LOOPS = {
    "loop": own_loop,
    "accelerate": with_accelerate,
    "transformers": with_transformers,
    "lightning": with_lightning,
}


def main() -> None:
    """Train, then write this worker's model, and the result if this is the process that saves."""
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=LOOPS)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--step-s", type=float, nargs="+", required=True)
    parser.add_argument("--samples", type=int, required=True)
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--kill", type=int)
    parser.add_argument("--kill-at", type=int, default=10)
    given = parser.parse_args()
    torch.manual_seed(0)
    model = Classifier(given)
    rate, saves = LOOPS[given.kind](model, samples(given.samples, seed=1), given)
    torch.save(model.state_dict(), given.folder / f"model-{RANK}.pt")
    if saves:
        torch.save(model.state_dict(), given.folder / "model.pt")
        (given.folder / "result.json").write_text(json.dumps({"ended": time.time(), "last_rate": rate / RATE}))


if __name__ == "__main__":
    main()
