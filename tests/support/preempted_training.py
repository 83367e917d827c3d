"""A 3 MB model whose weights count the steps. Its worker creates a marker file for each phase that it reaches.

While the file `preemptible` exists, steps and checkpoints are slowed down, and evaluations never return.
"""

import os
import time
import traceback
from pathlib import Path

import torch
from torch import nn


def is_worker():
    """Return whether this code runs in a worker, as opposed to the launcher, which also takes a trial step."""
    return any(frame.f_globals["__name__"].endswith("yaml_worker") for frame, _ in traceback.walk_stack(None))


def reach(phase, seconds):
    if is_worker() and Path("preemptible").exists():
        Path(f"{phase}-{os.environ['RANK']}").touch()
        time.sleep(seconds)


def completed_steps(folder, rank):
    path = folder / f"completed-{rank}"
    return [*map(int, path.read_text().split())] if path.exists() else []


class Model(nn.Module):
    def __init__(self, differs):
        super().__init__()
        self.weight = nn.Parameter(torch.full((750_000,), float(differs and os.environ.get("RANK", 0))))

    def forward(self, inputs):
        if not self.training and any(Path().glob("completed-*")):
            reach("evaluation", 1e4)
        return inputs.flatten(1)[:, :10] + self.weight[:10]


class Counter(torch.optim.Optimizer):
    """An optimizer that adds 1 to each weight and logs its own step count, which only a checkpoint can restore."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        reach("start", 0)

    def step(self, closure=None):
        reach("steps", 0.2)
        (weight,) = self.param_groups[0]["params"]
        weight.data.add_(1)
        weight.data[-1] += int(os.environ["RANK"])  # make the workers differ; identical weights would not be sent
        step = self.state[weight]["count"] = self.state[weight].get("count", 0) + 1
        if is_worker():
            with Path(f"completed-{os.environ['RANK']}").open("a") as file:
                print(step, file=file)

    def state_dict(self):
        if self.state:
            reach("checkpoint", 1)
        return super().state_dict()
