"""A job whose held-out loss falls and then rises: its weight goes from 0 to 1, but the validation optimum is 0.5."""

import os
import signal
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

from gosgd.trainers.tasks import Task

JOB = """\
name: overshooting
data: {name: 'overshooting:data', batch_size: 2, eval_batch_size: 2, held_out: validation}
model: {name: 'overshooting:Line'}
task: {name: 'overshooting:Squares'}
optimizer: {name: sgd, lr: 0.01}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 1000000, monitor: {metric: loss, patience: 3}, sampling: independent}  # its best step is 40
run: {workers: 2, log_every: 100, eval_every: 10, tensorboard: false}
"""
HELD_OUT = torch.linspace(0.2, 0.8, 7)
TEST_SHIFT = 0.4


def write_job(folder):
    (folder / "overshooting.py").write_text(Path(__file__).read_text())
    (folder / "job.yaml").write_text(JOB)
    return folder / "job.yaml"


def held_out_loss(weights):
    return float((weights["weight"].double().mean() - HELD_OUT).square().mean())


def data(differs=False, shift=0.0):
    held_out = HELD_OUT + shift + differs * int(os.environ.get("RANK", "0"))
    return {
        "train": TensorDataset(torch.ones(64, 1), torch.linspace(0.5, 1.5, 64)),
        "validation": TensorDataset(torch.ones(7, 1), held_out),
        "test": TensorDataset(torch.ones(7, 1), held_out + TEST_SHIFT),
    }


class Line(nn.Module):
    """A model with one weight. With `personal`, each worker adds its rank as an offset that is not exchanged."""

    def __init__(self, personal=False):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))
        self.register_buffer("offset", torch.tensor(0))
        self.personal = personal

    def forward(self, inputs):
        if self.personal and self.training:
            self.offset.fill_(int(os.environ["RANK"]))
        return inputs[:, 0] * self.weight + (0 if self.training else self.offset)


class Squares(Task):
    """A squared-error task whose `rank` metric is the mean rank of the workers that evaluated the samples.

    Args:
        kill: (rank, step). That worker is killed once, in an evaluation after that training step.
        wait_for: a file that must exist before worker 0's evaluations continue.
        stop: (rank or `all`, step, seconds). That worker gets SIGTERM once in that training step, and the first batch
            of its next evaluation takes that many seconds.
    """

    def __init__(self, kill=None, wait_for=None, stop=None):
        self.stop, self.delay = stop, 0
        self.rank, self.steps, self.kill, self.wait_for = int(os.environ.get("RANK", "0")), 0, kill, wait_for

    def loss(self, outputs, batch):
        self.steps += torch.is_grad_enabled()
        marker = Path(f"stopped-{self.rank}")
        if self.stop and self.stop[0] in (self.rank, "all") and self.steps == self.stop[1] and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGTERM)
            self.delay = self.stop[2]
        return (outputs - batch[1]).square().mean()

    def test_loss(self, outputs, batch):
        time.sleep(self.delay)
        self.delay = 0
        if self.kill and self.rank == self.kill[0] and self.steps >= self.kill[1] and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        while self.wait_for and self.rank == 0 and self.steps and not Path(self.wait_for).exists():
            time.sleep(0.01)
        return super().test_loss(outputs, batch)

    def metrics(self, outputs, batch):
        return {"rank": torch.tensor(self.rank * len(outputs))}
