"""The data, the model, the optimizer and the schedule of a trial, built from gosgd's own components."""

from __future__ import annotations

import functools
import math

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import clip_grad_norm_

from benchmarks.time_to_loss.trial import Task, Trial
from gosgd.trainers.data.text.text_dataset import TextConfig, text
from gosgd.trainers.data.text.token_sequences import NextTokenData
from gosgd.trainers.models.gpt import GptConfig, gpt
from gosgd.trainers.optim import learning_rate_schedule, optimizers
from gosgd.trainers.optim.learning_rate_schedule import CosineConfig, LearningRateScheduler

_BYTES = 256
BALLAST = 15
"""Unused weights for each used one, in real runs over a link. The link is faster by the same factor. A link that suits
the small model alone has some tens of kbit/s, and packet headers and heartbeats would fill it."""


@functools.cache
def load_data(task: Task, batch: int) -> NextTokenData:
    """Read the text. Its last tenth is held out."""
    config = TextConfig(path=task.text, context=task.context, batch_size=batch, test_tokens=task.test_tokens)
    data: NextTokenData = text(config)
    return data


def build_model(task: Task, seed: int) -> nn.Module:
    """Build the model, whose initial weights depend only on the seed."""
    torch.manual_seed(seed)
    return gpt(GptConfig(layers=task.layers, width=task.width), (task.context,), _BYTES)


@functools.cache
def count_parameters(task: Task) -> int:
    """Return the number of weights of the model."""
    return sum(parameter.numel() for parameter in build_model(task, 0).parameters())


def link_bytes_per_s(trial: Trial) -> float:
    """Return the bandwidth of a worker's link."""
    assert trial.conditions.link is not None
    weights = count_parameters(trial.task) * (1 + BALLAST if trial.real else 1)
    return trial.conditions.link * 4 * weights / trial.step_s


def loss_of(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy of the next bytes, in nats."""
    return functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


class Replica:
    """The model, the optimizer and the samples of one worker. The optimizer has the settings of the recipe `gpt`.

    Args:
        whole_batches: whether it reads the batches of all workers together, instead of those of one worker.

    Attributes:
        batches: an endless iterator of inputs and targets.
    """

    def __init__(self, trial: Trial, rank: int = 0, restarts: int = 0, whole_batches: bool = False) -> None:
        self._trial = trial
        self.model = build_model(trial.task, trial.seed)
        self._trained = list(self.model.parameters())
        options = optimizers.OPTIMIZERS.config(trial.optimizer)
        config = options(lr=trial.lr, beta2=0.95, weight_decay=0.1, decay="weights")
        self.optimizer = optimizers.build(config, self._trained, self.model)
        schedule = learning_rate_schedule.build(CosineConfig(warmup=trial.task.warmup, floor=0.1))
        self._learning_rate = LearningRateScheduler(self.optimizer, schedule, trial.steps)
        if trial.real and trial.conditions.link:
            self.model.add_module("ballast", nn.ParameterList([torch.zeros(BALLAST * count_parameters(trial.task))]))

        rank, readers = (0, 1) if whole_batches else (rank, trial.workers)
        data = load_data(trial.task, trial.task.sequences // readers)
        self.batches = data.batches(
            rank=rank, world_size=readers, seed=trial.seed, incarnation=restarts, sampling="sharded"
        )

    def backward(self, module: nn.Module | None = None, part: slice = slice(None), factor: float = 1.0) -> None:
        """Add `factor` times the gradient of a part of the next batch. `module` is a wrapper of the model."""
        inputs, targets = next(self.batches)
        torch.autograd.backward(factor * loss_of(module or self.model, inputs[part], targets[part]))

    def update(self, step: int) -> None:
        """Clip the gradient, and update the weights at the learning rate of a step of the schedule."""
        self._learning_rate.set(step)
        clip_grad_norm_(self._trained, 1.0, foreach=True)
        self.optimizer.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """Return the loss of the model, which is infinite if it has diverged."""
        task = self._trial.task
        batches = list(load_data(task, task.sequences).test_batches())
        self.model.eval()
        total = sum(float(loss_of(self.model, inputs, targets)) * len(inputs) for inputs, targets in batches)
        loss = total / sum(len(inputs) for inputs, _ in batches)
        return loss if math.isfinite(loss) else math.inf
