"""Models and training loops for the benchmarks of step time."""

import time
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.common.shared_memory import SharedCounters
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync
from gosgd.gossip.methods.fully_sync import FullySync
from gosgd.gossip.runtime.job import Job
from gosgd.trainers import models
from gosgd.trainers.models import ModelConfig, Shape
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.models.gpt import GptConfig
from gosgd.trainers.models.mlp import MlpConfig

BATCH_SIZE = 16
CLASSES = 10
SYNCHRONOUS = ["fully_sync", "balanced_sync"]
_TOKENS = 50_257
_LEARNING_RATE = 1e-3
_BATCHES = 8


class Network(NamedTuple):
    """Options of a model and the shape of its samples."""

    config: ModelConfig | GptConfig
    shape: Shape
    described: str

    def build(self) -> nn.Module:
        """Build the model, with the same initial weights in every process."""
        torch.manual_seed(0)
        return models.build(self.config, self.shape, _TOKENS if self.config.reads_tokens else CLASSES)


NETWORKS = {
    "100k": Network(MlpConfig(hidden=[128]), (1, 28, 28), "mlp 784-128-10"),
    "200k": Network(CnnConfig(), (3, 28, 28), "cnn at 3x28x28"),
    "7m": Network(MlpConfig(hidden=[1520, 1520]), (3, 32, 32), "mlp 3072-1520-1520-10"),
    "25m": Network(MlpConfig(hidden=[3700, 3700]), (3, 32, 32), "mlp 3072-3700-3700-10"),
    "30m": Network(MlpConfig(hidden=[4150, 4150]), (3, 32, 32), "mlp 3072-4150-4150-10"),
    "124m": Network(MlpConfig(hidden=[9700, 9700]), (3, 32, 32), "mlp 3072-9700-9700-10"),
    "gpt2": Network(GptConfig(layers=12, heads=12, width=768, context=1024), (8,), "GPT-2, 8 tokens a sample"),
}


class Loop:
    """Plain SGD loop on a few fixed random batches.

    Args:
        model: model to train.
        shape: shape of one sample; of a sequence of tokens, its length.
        seed: seed of the data.
        module: module to call if it is not the model itself, such as a DDP wrapper.
        exchange: called after every step of the optimizer.
        batch: batch size.
    """

    def __init__(
        self,
        model: nn.Module,
        shape: Shape,
        seed: int,
        *,
        module: nn.Module | None = None,
        exchange: Callable[[], object] | None = None,
        batch: int = BATCH_SIZE,
    ) -> None:
        self._module = model if module is None else module
        self._exchange = exchange
        self.optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE, fused=True)
        generator = torch.Generator().manual_seed(seed)
        if len(shape) == 1:
            self._x, self._y = torch.randint(_TOKENS, (2, _BATCHES, batch, *shape), generator=generator)
        else:
            self._x = torch.randn(_BATCHES, batch, *shape, generator=generator)
            self._y = torch.randint(CLASSES, (_BATCHES, batch), generator=generator)
        device = next(model.parameters()).device
        self._x, self._y = self._x.to(device), self._y.to(device)
        self._turn = 0

    def step(self) -> float:
        """Make one training step; return the duration of its exchange in seconds."""
        self._turn = (self._turn + 1) % _BATCHES
        self.optimizer.zero_grad(set_to_none=True)
        self._compute_gradient()
        self.optimizer.step()
        if self._exchange is None:
            return 0.0
        began = time.perf_counter()
        self._exchange()
        return time.perf_counter() - began

    def _compute_gradient(self) -> None:
        torch.autograd.backward(self._loss(slice(None)))

    def _loss(self, samples: slice) -> Tensor:
        outputs = self._module(self._x[self._turn, samples])
        return functional.cross_entropy(outputs.flatten(0, -2), self._y[self._turn, samples].flatten())


class DividedLoop(Loop):
    """The loop of `balanced_sync`, which divides a batch of `BATCH_SIZE` samples for each worker."""

    def __init__(self, model: nn.Module, shape: Shape, job: Job) -> None:
        self._balanced = BalancedSync(model, job=job)
        self._samples = BATCH_SIZE * job.workers
        super().__init__(model, shape, seed=0, exchange=self._balanced.step, batch=self._samples)
        self._balanced.hooks.watch(self.optimizer)

    def _compute_gradient(self) -> None:
        self._balanced.compute_gradient(
            lambda part: torch.autograd.backward(part.fraction * self._loss(part.samples)), self._samples
        )


def synchronous_loop(method: str, model: nn.Module, shape: Shape, job: Job) -> Loop:
    """Return the loop of one of the methods in `SYNCHRONOUS`."""
    if method == "balanced_sync":
        return DividedLoop(model, shape, job)
    exchange = FullySync(model, job=job)
    return Loop(model, shape, job.rank, module=exchange.wrap(model), exchange=exchange.step)


class Timing(NamedTuple):
    """Mean seconds per step of one worker in one round; a mean also includes rare, expensive exchanges."""

    step: float
    exchange: float


def timed(
    step: Callable[[], float], warm_up: int, steps: int, counters: SharedCounters, rank: int, collective: bool
) -> Timing:
    """Time each of `steps` calls of `step` after a warm-up.

    Workers without a barrier continue until all workers have been timed, because idle cores make the others faster.

    Args:
        counters: one counter per worker.
        collective: whether the steps contain collective operations, so that all workers must make the same number.
    """
    for _ in range(warm_up):
        step()
    spent = exchanging = 0.0
    for _ in range(steps):
        began = time.perf_counter()
        exchanging += step()
        spent += time.perf_counter() - began
    turn = counters.increment(rank)
    while not collective and not counters.reached(turn):
        step()
    return Timing(spent / steps, exchanging / steps)
