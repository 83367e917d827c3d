"""A user's script for DDP in five forms: an own loop with and without a loader, Accelerate, the Trainer, Lightning.

It trains a small model of the next byte on Python's help texts, and saves it as model.pt. The training ends long before
the loss stops falling, so a job that loses samples or updates ends with a higher loss.
"""

import argparse
import os
from collections.abc import Callable
from pydoc_data.topics import topics
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, default_collate

CONTEXT, BATCH, WIDTH, RATE = 8, 32, 64, 0.002
Sample = dict[str, Tensor]


def texts() -> tuple[bytes, bytes]:
    """Return the text for the training and the held-out text."""
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    end = len(text) * 9 // 10
    return text[:end], text[end:]


def samples(text: bytes, count: int) -> list[Sample]:
    """Return bytes from random places of a text, each with the bytes before it."""
    starts = torch.randint(len(text) - CONTEXT, (count,), generator=torch.Generator().manual_seed(0))
    windows = torch.tensor([list(text[start : start + CONTEXT + 1]) for start in starts.tolist()])
    return [{"context": window[:-1], "labels": window[-1]} for window in windows]


class NextByte(nn.Module):
    """Predicts a byte from those before it."""

    def __init__(self, width: int = WIDTH) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Embedding(256, 16), nn.Flatten(), nn.Linear(16 * CONTEXT, width), nn.ReLU(), nn.Linear(width, 256)
        )

    def forward(self, context: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": nn.functional.cross_entropy(self.layers(context), labels)}


def _schedule(optimizer: torch.optim.Optimizer, steps: float) -> torch.optim.lr_scheduler.LambdaLR:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / steps))


def own_loop(model: NextByte, data: Any, epochs: int) -> None:
    """Train with DDP."""
    dist.init_process_group("gloo")
    trained = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0.0)
    sampler: DistributedSampler[Any] = DistributedSampler(data)
    loader = DataLoader(data, BATCH, sampler=sampler)
    scheduler = _schedule(optimizer, epochs * len(loader))
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            trained(**batch)["loss"].backward()
            optimizer.step()
            scheduler.step()


def with_own_batches(model: NextByte, data: Any, epochs: int, parts: list[int] | None = None) -> None:
    """Train with DDP and without a loader. With `parts`, the samples of a step are divided by hand."""
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    parts = parts or ranks * [BATCH]
    trained = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0.0)
    columns, steps = default_collate(data), epochs * len(data) // (ranks * BATCH)
    scheduler, generator = _schedule(optimizer, steps), torch.Generator().manual_seed(0)
    for _ in range(steps):
        rows = torch.split(torch.randint(len(data), (ranks * BATCH,), generator=generator), parts)[rank]
        optimizer.zero_grad()
        loss = trained(**{name: column[rows] for name, column in columns.items()})["loss"]
        (loss * len(rows) / BATCH).backward()
        optimizer.step()
        scheduler.step()


def with_accelerate(model: NextByte, data: Any, epochs: int) -> None:
    """Train with Accelerate."""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    optimizer = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0.0)
    loader = DataLoader(data, BATCH, shuffle=True)
    scheduler = _schedule(optimizer, epochs * len(loader))
    trained, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for _ in range(epochs):
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(trained(**batch)["loss"])
            optimizer.step()
            scheduler.step()


def with_transformers(model: NextByte, data: Any, epochs: int) -> None:
    """Train with the Trainer of transformers."""
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out",
        num_train_epochs=epochs,
        per_device_train_batch_size=BATCH,
        learning_rate=RATE,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    Trainer(model, arguments, train_dataset=data).train()


def with_lightning(model: NextByte, data: Any, epochs: int) -> None:
    """Train with Lightning."""
    from lightning.pytorch import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Sample, index: int) -> Any:
            loss = self.model(**batch)["loss"]
            self.log("loss", loss, sync_dist=True)
            return loss

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), RATE, weight_decay=0.0)
            scheduler = _schedule(optimizer, self.trainer.estimated_stepping_batches)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    trainer = Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        max_epochs=epochs,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(data, BATCH, shuffle=True))


LOOPS: dict[str, Callable[..., None]] = {
    "loop": own_loop,
    "own_batches": with_own_batches,
    "accelerate": with_accelerate,
    "transformers": with_transformers,
    "lightning": with_lightning,
}


def main() -> None:
    """Train and save."""
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=LOOPS)
    parser.add_argument("--samples", type=int, required=True)
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--width", type=int, default=WIDTH)
    parser.add_argument("--parts", type=int, nargs="+")
    given = parser.parse_args()
    torch.manual_seed(0)
    model = NextByte(given.width)
    options = {"parts": given.parts} if given.parts else {}
    LOOPS[given.kind](model, samples(texts()[0], given.samples), given.epochs, **options)
    if os.environ["RANK"] == "0":
        torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main()
