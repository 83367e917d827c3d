"""A model with prescribed gradients, which records its weights and its worker's message counts before every step.

The workers start with different weights and zero gradients. The gradient is constant during `MOVING_STEPS`, and zero
again afterwards, so that delayed updates can arrive.
"""

import os
import pickle
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from observed_workers import spy
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from gosgd.gossip.communication.membership.mailboxes import MailboxWriter
from gosgd.trainers.tasks import Task

STEPS = 180
MOVING_STEPS = range(80, 150)
LR = 1 / 64
SIZE = 512
DIRECTION = torch.linspace(0.5, 1.5, SIZE)
CONSTANTS = torch.tensor([0, 1e-30, 0.1, -7e4, 1e6, 1e30, torch.finfo().min])


class Record(NamedTuple):
    job_step: int
    weight: np.ndarray
    personal: float
    constants: np.ndarray
    messages: Counter  # message count per mailbox; GoSGD has one mailbox per block


def read_records(rank):
    with Path(f"records-{rank}.pickle").open("rb") as file:
        return [pickle.load(file) for _ in iter(file.peek, b"")]


def start_of(rank):
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(rank))


def data():
    return torch.utils.data.TensorDataset(torch.zeros(64, 1), torch.arange(64) % 2)


def schedule(step, total_steps):
    Probe.job_step = step
    return 1.0


def directed_ring(step, workers):
    return (np.eye(workers) + np.roll(np.eye(workers), 1, 0)) / 2


class Probe(nn.Module):
    """The probe model. `personal` has a gradient in every step, so it counts the steps if it is not exchanged.

    Args:
        apart: whether each worker sets its weights to `start_of(rank)`, after gosgd has synchronized them.
        personal, adopted: whether to train the tensor of that name. `adopted` is unfrozen in the first step.
    """

    job_step = 0
    has_recorded = False

    def __init__(self, apart, personal, adopted):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SIZE))
        self.personal = nn.Parameter(torch.zeros(1), requires_grad=personal)
        self.adopted = nn.Parameter(torch.zeros(SIZE), requires_grad=False)
        self.register_buffer("constants", CONSTANTS.clone())
        self.starts_apart, self.unfreezes = apart, adopted
        self.messages = None

    def begin(self, rank):
        self.messages = Counter()
        spy(MailboxWriter, "announce", before=self.count_message)
        self.adopted.requires_grad_(self.unfreezes)
        register_optimizer_step_post_hook(lambda *_: setattr(self, "has_recorded", False))
        if self.starts_apart:
            self.weight.data.add_(start_of(rank))

    def count_message(self, writer, receiver, mailbox, *_):
        self.messages[mailbox] += 1

    def forward(self, inputs):
        if self.training and not self.has_recorded:  # a step may have several micro-batches
            self.has_recorded = True
            rank = int(os.environ["RANK"])
            if self.messages is None:
                self.begin(rank)
            weight, constants = self.weight.detach().numpy(), self.constants.numpy()
            with Path(f"records-{rank}.pickle").open("ab") as file:
                pickle.dump(Record(self.job_step, weight, self.personal.item(), constants, self.messages), file)
        moved = (self.weight + self.adopted) @ DIRECTION * (self.job_step in MOVING_STEPS)
        return torch.stack([-moved - self.personal[0], self.weight[0], self.personal[0]]).expand(len(inputs), 3)


class Readout(Task):
    """A task that reports the probe's weights as its evaluation metrics."""

    def loss(self, outputs, batch):
        return outputs[:, 0].mean()

    def metrics(self, outputs, batch):
        return {"weight": outputs[:, 1].sum(), "personal": outputs[:, 2].sum()}
