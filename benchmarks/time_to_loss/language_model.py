"""The data, the model, the optimizer and the schedule of a task, built from gosgd's own components."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer

from benchmarks.time_to_loss.trial import Task, Trial
from gosgd.trainers.data.text.text_dataset import TextConfig, text
from gosgd.trainers.data.text.token_sequences import NextTokenData
from gosgd.trainers.models.gpt import GptConfig, gpt
from gosgd.trainers.optim import learning_rate_schedule, optimizers
from gosgd.trainers.optim.learning_rate_schedule import CosineConfig, LearningRate

CLIP = 1.0
_BYTES = 256


def load_data(task: Task) -> NextTokenData:
    """Read the text. Its last tenth is held out."""
    config = TextConfig(path=task.text, context=task.context, batch_size=task.batch, test_tokens=task.test_tokens)
    data: NextTokenData = text(config)
    return data


def build_model(task: Task, seed: int) -> nn.Module:
    """Build the model, whose initial weights depend only on the seed."""
    torch.manual_seed(seed)
    return gpt(GptConfig(layers=task.layers, width=task.width), (task.context,), _BYTES)


def count_parameters(task: Task) -> int:
    """Return the number of weights of the model."""
    return sum(parameter.numel() for parameter in build_model(task, 0).parameters())


def build_optimizer(trial: Trial, model: nn.Module) -> Optimizer:
    """Build the optimizer with the weight decay and the betas of the recipe `gpt`."""
    options = optimizers.OPTIMIZERS.config(trial.task.optimizer)
    config = options(lr=trial.lr, beta2=0.95, weight_decay=0.1, decay="weights")
    return optimizers.build(config, model.parameters(), model)


def build_schedule(trial: Trial, optimizer: Optimizer) -> LearningRate:
    """Build a warm-up and a cosine decay to a tenth of the learning rate."""
    schedule = learning_rate_schedule.build(CosineConfig(warmup=trial.task.warmup, floor=0.1))
    return LearningRate(optimizer, schedule, trial.steps)


def loss_of(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy of the next bytes, in nats."""
    return functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())
