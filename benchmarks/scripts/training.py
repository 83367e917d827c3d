"""A user's script in three forms: an own loop, transformers' Trainer, and Lightning. It runs with DDP or with gossip.

Each step sleeps, so that few processors can stand for unequal GPUs. Every process writes its steps to a file.
"""

from __future__ import annotations

import argparse
import contextlib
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

import gosgd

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
    optimizer = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0.0)
    with contextlib.ExitStack() as stack:
        trained: nn.Module = model
        if given.ddp:
            dist.init_process_group("gloo")
            trained = nn.parallel.DistributedDataParallel(model)
            sampler: Any = DistributedSampler(data)
            loader = DataLoader(data, BATCH, sampler=sampler)
        else:
            exchange = stack.enter_context(gosgd.attach(model, optimizer, rho="auto"))
            sampler = gosgd.JobSampler(data, exchange, BATCH)
            loader = DataLoader(data, batch_sampler=sampler)
        for epoch in range(given.epochs):
            sampler.set_epoch(epoch)
            for batch in loader:
                optimizer.zero_grad()
                trained(**batch)["loss"].backward()
                optimizer.step()
                step = model.steps if given.ddp else exchange.job_step
                optimizer.param_groups[0]["lr"] = RATE * max(0.0, 1 - step / (given.epochs * len(loader)))
    return optimizer.param_groups[0]["lr"], RANK == 0 if given.ddp else exchange.holds_consensus


def with_transformers(model: Classifier, data: Any, given: argparse.Namespace) -> tuple[float, bool]:
    """Train, and return the last learning rate and whether this process saves."""
    from transformers import Trainer, TrainingArguments

    from gosgd.trainers.integrations.transformers import GossipCallback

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
    callbacks: list[Any] = [] if given.ddp else [GossipCallback(rho="auto")]
    trainer: Any = Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
    trainer.train()
    return trainer.optimizer.param_groups[0]["lr"], trainer.is_world_process_zero()


def with_lightning(model: Classifier, data: Any, given: argparse.Namespace) -> tuple[float, bool]:
    """Train, and return the last learning rate and whether this process saves."""
    from lightning.pytorch import LightningModule, Trainer

    from gosgd.trainers.integrations.lightning import GossipCallback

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
        callbacks=[] if given.ddp else [GossipCallback(rho="auto")],
    )
    trainer.fit(Module(), DataLoader(data, BATCH, shuffle=True))
    return trainer.optimizers[0].param_groups[0]["lr"], trainer.is_global_zero


LOOPS = {"loop": own_loop, "transformers": with_transformers, "lightning": with_lightning}


def main() -> None:
    """Train, then write this worker's model, and the result if this is the process that saves."""
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=LOOPS)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--ddp", action="store_true")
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
