"""A job in which each sample and each step leaves its own trace in the weights.

A step adds 1 to the weight of each of its samples, and to `clock`. So a weight of 0 is a sample that the model lacks.
"""

import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

from gosgd.trainers.tasks import Task
from gosgd.trainers.worker import checkpoint_timer

BATCH_SIZE = 2
STEPS_FILE = Path("steps")


def data(size):
    numbers = torch.arange(float(size))[:, None]
    return TensorDataset(numbers, torch.arange(size) % 2), TensorDataset(numbers[:4], torch.arange(4) % 2)


class Counter(nn.Module):
    """Counts its training steps in a file. Higher ranks are slower, and automatic checkpoints are frequent."""

    def __init__(self, size):
        super().__init__()
        self.samples = nn.Parameter(torch.zeros(size, dtype=torch.float32))
        self.clock = nn.Parameter(torch.zeros(1))
        if "RANK" in os.environ:
            checkpoint_timer.FIRST_CHECKPOINT_S = 0.3
            checkpoint_timer.save_interval_s = lambda *_: 0.3

    def forward(self, numbers):
        if "RANK" in os.environ and torch.is_grad_enabled():
            with STEPS_FILE.open("a") as file:
                file.write(os.environ["RANK"])
            time.sleep(0.005 * (1 + int(os.environ["RANK"])))
        return self.samples[numbers[:, 0].long()] + self.clock / len(numbers)


class Count(Task):
    def forward(self, model, batch):
        return model(batch[0])

    def loss(self, outputs, batch):
        return -outputs.sum()


def loop(worker, size):
    batches = worker.batches(data(size)[0], batch_size=BATCH_SIZE)
    model = Counter(size)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    model = worker.attach(model, optimizer)
    for _ in worker.steps():
        optimizer.zero_grad()
        (-model(next(batches)[0]).sum()).backward()
        optimizer.step()
