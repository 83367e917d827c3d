"""A user's script for torchrun, which trains a small GPT on Python's help texts and saves it as model.pt."""

import argparse
import math
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.scripts.training import texts

CONTEXT, BATCH, WIDTH, HEADS, WARMUP = 32, 8, 64, 4, 50
TEXT, HELD_OUT = (torch.tensor(list(text)) for text in texts())


class Block(nn.Module):
    """A layer of a transformer."""

    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.mix = nn.Linear(WIDTH, WIDTH)
        self.up = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU())
        self.down = nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, states: Tensor) -> Tensor:
        query, key, value = self.project(states).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        states = states + self.mix(attended.transpose(1, 2).flatten(2))
        result: Tensor = states + self.down(self.up(states))
        return result


class Gpt(nn.Module):
    """Predicts each byte from those before it."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes, self.places = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(Block(), Block())
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256, bias=False))
        for parameter in self.parameters():
            if parameter.ndim == 2:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = self.head(self.blocks(self.bytes(inputs) + self.places.weight))
        return logits


def sequences(step: int, count: int) -> Tensor:
    """Return the sequences of all ranks in a step."""
    starts = torch.randint(len(TEXT) - CONTEXT, (count, 1), generator=torch.Generator().manual_seed(step))
    return TEXT[starts + torch.arange(CONTEXT + 1)]


def own_sequences(step: int) -> Tensor:
    """Return those of this rank."""
    return torch.split(sequences(step, int(os.environ["WORLD_SIZE"]) * BATCH), BATCH)[int(os.environ["RANK"])]


def loss_of(model: nn.Module, rows: Tensor) -> Tensor:
    """Return the mean loss of the next bytes, in nats."""
    return functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def build() -> tuple[Gpt, torch.optim.Optimizer]:
    """Return the model and its optimizer."""
    torch.manual_seed(0)
    model = Gpt()
    return model, torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0.1)


def update(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, given: argparse.Namespace) -> None:
    """Clip the gradient and apply it, at a rate that warms up and then falls along a cosine to a tenth."""
    decay = 0.55 + 0.45 * math.cos(math.pi * step / given.steps)
    optimizer.param_groups[0]["lr"] = given.lr * min(1, (step + 1) / WARMUP) * decay
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()


def save(state: dict[str, Any], name: str) -> None:
    """Write a file that is never seen unfinished."""
    partial = Path(f"{name}.{os.environ['RANK']}.partial")
    torch.save(state, partial)
    partial.replace(name)


def parser() -> argparse.ArgumentParser:
    """Return the options of the training."""
    made = argparse.ArgumentParser()
    made.add_argument("--steps", type=int, required=True)
    made.add_argument("--lr", type=float, required=True)
    made.add_argument("--checkpoint-every", type=int)
    return made


def main() -> None:
    """Train with DDP, from the last checkpoint if there is one."""
    given = parser().parse_args()
    dist.init_process_group("gloo")
    model, optimizer = build()
    first = 0
    if Path("checkpoint.pt").exists():
        checkpoint = torch.load("checkpoint.pt")
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        first = checkpoint["step"] + 1
    trained = nn.parallel.DistributedDataParallel(model)
    for step in range(first, given.steps):
        torch.autograd.backward(loss_of(trained, own_sequences(step)))
        update(model, optimizer, step, given)
        if dist.get_rank() == 0 and given.checkpoint_every and (step + 1) % given.checkpoint_every == 0:
            save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "checkpoint.pt")
    if dist.get_rank() == 0:
        save(model.state_dict(), "model.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
