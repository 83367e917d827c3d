"""Training runs in this process, for benchmarks that compare variants paired by seed.

Runs use one thread. Each run draws its batches from its own generator, so variants with the same seed start from the
same weights and see the same batches. Results are saved after every run, so an interrupted benchmark continues.
"""

import argparse
import json
import statistics
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.common import command_line, report
from gosgd.regularizers import Regularizer
from gosgd.utils.errors import UserError

EVALUATED = 1000

Row = dict[str, Any]


class Results:
    """Results by key; each is saved as soon as it is computed.

    Args:
        path: JSON lines file; results in it are not computed again. With None, nothing is saved.

    Raises:
        UserError: the file has another content.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        lines = path.read_text().splitlines() if path is not None and path.is_file() else []
        try:
            self.rows: dict[str, Row] = {line["key"]: line for line in map(json.loads, lines)}
        except ValueError, KeyError, TypeError:
            raise UserError(
                f"--results: got {path}, expected runs that this benchmark wrote, or no such file"
            ) from None

    def get(self, key: dict[str, Any], compute: Callable[[], Row]) -> Row:
        """Return the row of a key; compute it if it is missing."""
        text = ", ".join(f"{name} {value}" for name, value in key.items())
        if text not in self.rows:
            began = time.perf_counter()
            row = {"key": text, **key, **compute(), "seconds": round(time.perf_counter() - began, 2)}
            self.rows[text] = row
            if self._path is not None:
                with self._path.open("a") as file:
                    file.write(json.dumps(row) + "\n")
            report.progress(f"{text}: {100 * row['accuracy']:.2f} %, {row['seconds']} s")
        return self.rows[text]


def add_options(parser: argparse.ArgumentParser, seeds: int, steps: int | None = None) -> None:
    """Add the options --seeds, --steps and --results.

    Args:
        seeds: default number of seeds.
        steps: default number of steps; None omits the option.
    """
    parser.add_argument("--seeds", type=command_line.COUNT, default=seeds)
    if steps is not None:
        parser.add_argument("--steps", type=command_line.COUNT, default=steps, help="steps per run (%(default)s)")
    parser.add_argument(
        "--results",
        type=command_line.output,
        metavar="FILE.jsonl",
        help="save each run; continue from an existing file",
    )


def clip_layers(model: nn.Module, most: float) -> None:
    """Clip the norm of each layer's gradient, weight and bias together."""
    for layer in model.modules():
        own = [parameter for parameter in layer.parameters(recurse=False) if parameter.grad is not None]
        if own:
            nn.utils.clip_grad_norm_(own, most)


def fit(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    x: Tensor,
    y: Tensor,
    *,
    steps: int,
    batch_size: int,
    seed: int,
    regularizer: Regularizer | None = None,
    clip: float | None = None,
    schedule: Callable[[int], float] | None = None,
) -> None:
    """Train a model; an epoch is a permutation of the samples without the last incomplete batch.

    Args:
        clip: maximum gradient norm per layer.
        schedule: factor on the learning rate by step.
    """
    generator = torch.Generator().manual_seed(seed)
    rates = [group["lr"] for group in optimizer.param_groups]
    order: list[Tensor] = []
    model.train()
    for step in range(steps):
        if not order:
            shuffled = torch.randperm(len(x), generator=generator)
            order = list(shuffled.split(batch_size))  # type: ignore[no-untyped-call, unused-ignore]
            if len(order) > 1 and len(order[-1]) < batch_size:
                order.pop()
        at = order.pop().to(x.device)
        if schedule is not None:
            for group, rate in zip(optimizer.param_groups, rates, strict=True):
                group["lr"] = rate * schedule(step)
        loss = functional.cross_entropy(model(x[at]), y[at])
        if regularizer is not None:
            loss = loss + regularizer(y[at])
        optimizer.zero_grad(set_to_none=True)
        torch.autograd.backward(loss)
        if clip is not None:
            clip_layers(model, clip)
        optimizer.step()


@torch.no_grad()
def accuracy(model: nn.Module, x: Tensor, y: Tensor) -> float:
    """Compute the fraction of correctly classified samples, in evaluation mode."""
    model.eval()
    right = [
        (model(x[at : at + EVALUATED]).argmax(1) == y[at : at + EVALUATED]).sum() for at in range(0, len(x), EVALUATED)
    ]
    return int(torch.stack(right).sum()) / len(x)


def groups(model: nn.Module, regularizer: Regularizer | None, weight_decay: float = 0.0) -> list[dict[str, Any]]:
    """Return the parameter groups of the model and of the regularizer; the latter has no weight decay."""
    made: list[dict[str, Any]] = [{"params": list(model.parameters()), "weight_decay": weight_decay}]
    if regularizer is not None and (learned := list(regularizer.parameters())):
        made.append({"params": learned, "weight_decay": 0.0})
    return made


def paired(differences: Iterable[float]) -> dict[str, Any]:
    """Compute the mean and the standard deviation of the differences between variants with the same seed."""
    found = list(differences)
    spread = statistics.stdev(found) if len(found) > 1 else None
    return {"differences": found, "mean": statistics.fmean(found), "stdev": spread, "pairs": len(found)}


def points(difference: dict[str, Any]) -> str:
    """Format a paired difference in percentage points, as `mean ± standard deviation`."""
    spread = "" if difference["stdev"] is None else f" ± {100 * difference['stdev']:.1f}"
    return f"{100 * difference['mean']:+.1f}{spread}"
